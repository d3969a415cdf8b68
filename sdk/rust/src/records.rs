//! *Records*: a pack's key-value store for each tenant and connection.
//!
//! A flow gets a client from [`Context::records`]. Each call is a *step*, which the host carries out once and records.
//! The host answers with JSON in the body of the step's response, and with the status 409 for a version conflict.
//!
//! A *round* finds out what a provider has deleted, by mark and sweep. The flow begins one, and writes everything that
//! the provider lists. Each write marks its record, even if the value is unchanged, and the *sweep* deletes the
//! unmarked rest. It counts them first, because a *mass deletion* needs a confirmation.
//!
//! A step's *draft* is its parameters, which the builder methods can change until it is first polled.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{self, Poll, ready};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bindings::forebay::connector::steps::{RecordRange, RecordWrite};
use crate::decode::read_json;
use crate::step::{Scope, Step, StepFuture, StepQueue};
use crate::{Context, Failure, Response, StepErrorKind};

/// The most that the host returns at a time.
const PAGE_RECORDS_MAX: u32 = 1_000;
/// Fewer records than this are deleted without a confirmation, unless none would be left.
const MASS_DELETION_RECORDS_MIN: u64 = 10;

impl Context {
    /// Returns the pack's key-value store for the run's connection, or else its tenant.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let records = ctx.records();
    /// let (count, version) = records.get::<u64>("count").await?.map_or((0, 0), |it| (it.value, it.version));
    /// records.put("count", &(count + 1)).if_version(version).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn records(&self) -> Records<'_> {
        Records { queue: &self.steps, is_tenants: false }
    }

    /// Returns the tenant's own records, through which the runs of all its connections can share data.
    pub fn tenant_records(&self) -> Records<'_> {
        Records { queue: &self.steps, is_tenants: true }
    }
}

/// A client for records. Each call is a step, so a write happens once, and stays even if the flow then fails.
///
/// A key has 1 to 512 bytes. A value is JSON of at most 256 KiB, and half of `limits.response_kib`.
#[derive(Clone, Copy)]
pub struct Records<'a> {
    queue: &'a StepQueue,
    is_tenants: bool,
}

/// An entry of the [store](Context::records).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record<T> {
    /// Its key.
    pub key: String,
    /// Changes with every write, and is never 0. Pass it to [`WriteRecords::if_version`].
    pub version: u64,
    /// Its value.
    pub value: T,
}

/// The result of [`Records::list`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage<T> {
    /// In the order of their keys' bytes.
    pub records: Vec<Record<T>>,
    /// Set if there are further records. Pass it to [`ListRecords::after`].
    pub next: Option<String>,
}

impl<'a> Records<'a> {
    fn step<D>(self, draft: D) -> StepFuture<'a, D> {
        let mut step = StepFuture::new(self.queue, draft);
        step.scope = self.is_tenants.then_some(Scope::Tenant);
        step
    }

    /// Returns a record, or `None` if it does not exist.
    pub async fn get<T: DeserializeOwned>(self, key: impl Into<String>) -> Result<Option<Record<T>>, Failure> {
        Ok(self.get_many([key]).await?.pop())
    }

    /// Returns those of up to 1,000 records that exist, ordered by key.
    pub async fn get_many<T: DeserializeOwned>(
        self,
        keys: impl IntoIterator<Item: Into<String>>,
    ) -> Result<Vec<Record<T>>, Failure> {
        let mut step = self.step(keys.into_iter().map(Into::into).collect());
        let build = |keys| (Step::GetRecords(keys), "get records".to_owned());
        let (_, response) = poll_fn(|cx| step.poll(cx, build)).await?;
        read_json("the records", &response.body).map(|page: RecordPage<T>| page.records)
    }

    /// Returns a page of the records whose keys start with `prefix`.
    pub fn list<T: DeserializeOwned>(self, prefix: impl Into<String>) -> ListRecords<'a, T> {
        let range = RecordRange { prefix: prefix.into(), after: None, limit: PAGE_RECORDS_MAX };
        ListRecords(self.step(range), PhantomData)
    }

    /// Creates or replaces a record, and returns its new version.
    pub fn put(self, key: impl Into<String>, value: &impl Serialize) -> WriteRecords<'a> {
        // A deletion is a write without a value, so adding the value makes it a put.
        let mut write = self.delete(key);
        write.0.draft()[0].value = Some(write.0.serialize(value));
        write
    }

    /// Deletes a record, if it exists.
    pub fn delete(self, key: impl Into<String>) -> WriteRecords<'a> {
        WriteRecords(self.step(vec![RecordWrite { key: key.into(), value: None, version: None }]))
    }

    /// Makes one step of puts and deletes of up to 1,000 distinct keys. Either all take effect or none does.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let records = ctx.records();
    /// records.write([records.delete("open/7"), records.put("closed/7", &"paid").if_version(0)]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn write(self, batch: impl IntoIterator<Item = WriteRecords<'a>>) -> WriteRecords<'a> {
        let mut step = self.step(Vec::new());
        for mut part in batch {
            if part.0.scope.is_some() != self.is_tenants {
                step.or_fail::<()>(Err(Failure::reject("a write cannot mix `records` and `tenant_records`")));
            }
            // The parts never become steps of their own. If one could not be serialized, the whole batch fails.
            let writes = step.or_fail(part.0.take_draft());
            step.draft().extend(writes);
        }
        WriteRecords(step)
    }

    /// Begins a round of a sync. Write every record that the provider has, and then [sweep](Self::sweep).
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let records = ctx.records();
    /// let round = records.begin_round().await?;
    /// records.put("issue/7", &"open").await?;
    /// let deleted = records.sweep("issue/", round).finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin_round(self) -> Result<Round, Failure> {
        #[derive(Deserialize)]
        struct Begun {
            round: Round,
        }

        let mut step = self.step(());
        let (_, response) = poll_fn(|cx| step.poll(cx, |()| (Step::BeginRound, "begin a round".to_owned()))).await?;
        read_json("the round", &response.body).map(|Begun { round }| round)
    }

    /// Deletes the records under `prefix` that no run has written since `round` began.
    ///
    /// Let any failure of the round end the flow before this, as `?` does. The records of a missed page would be deleted.
    ///
    /// Unless it is [confirmed](DeleteRecords::confirm_deletions), this fails with [`StepErrorKind::Refused`] instead of
    /// deleting at least ten records that are at least half of those under `prefix`, or all of two or more.
    pub fn sweep(self, prefix: impl Into<String>, round: Round) -> DeleteRecords<'a> {
        DeleteRecords { round: Some(round.0), confirmed: 0, ..self.delete_prefix(prefix) }
    }

    /// Deletes all records whose keys start with `prefix`.
    pub fn delete_prefix(self, prefix: impl Into<String>) -> DeleteRecords<'a> {
        DeleteRecords { records: self, prefix: prefix.into(), round: None, confirmed: u64::MAX }
    }
}

/// The result of [`Records::begin_round`]. It can be passed to a child or a successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round(u64);

/// A deletion that takes one step for every 1,000 records under its prefix. A sweep first takes as many to count them.
#[must_use = "records are not deleted without `finish`"]
pub struct DeleteRecords<'a> {
    records: Records<'a>,
    prefix: String,
    round: Option<u64>,
    confirmed: u64,
}

/// The host's answer to one step of [`DeleteRecords`]. It has either the deleted keys or the two counts.
#[derive(Default, Deserialize)]
#[serde(default)]
struct DeletionPage {
    deleted: Vec<String>,
    found: u64,
    missing: u64,
    next: Option<String>,
}

impl DeleteRecords<'_> {
    /// Allows a sweep to make a mass deletion of up to this many records. With `u64::MAX`, they are not even counted.
    pub fn confirm_deletions(mut self, records: u64) -> Self {
        self.confirmed = records;
        self
    }

    /// Deletes the records, and returns their number.
    pub async fn finish(self) -> Result<usize, Failure> {
        if self.round.is_some() && self.confirmed < u64::MAX {
            let mut found = 0;
            let mut missing = 0;
            // With a limit of 0, the host counts the records of a page instead of deleting them.
            self.for_each_page(0, |page| {
                found += page.found;
                missing += page.missing;
            })
            .await?;
            if missing == 0 {
                return Ok(0);
            }
            if is_mass_deletion(found, missing) && missing > self.confirmed {
                let total = found + missing;
                let advice = format!("if they are really gone, add `.confirm_deletions({missing})`");
                let reason = format!("the sweep would delete {missing} of {total} records: {advice}");
                return Err(Failure::Step { kind: StepErrorKind::Refused, reason, response: None });
            }
        }
        let mut count = 0;
        self.for_each_page(PAGE_RECORDS_MAX, |page| count += page.deleted.len()).await?;
        Ok(count)
    }

    async fn for_each_page(&self, limit: u32, mut visit: impl FnMut(&DeletionPage)) -> Result<(), Failure> {
        let mut range = RecordRange { prefix: self.prefix.clone(), after: None, limit };
        loop {
            let mut step = self.records.step((range.clone(), self.round));
            let build = |page| (Step::DeleteRecords(page), "delete records".to_owned());
            let (_, response) = poll_fn(|cx| step.poll(cx, build)).await?;
            let page: DeletionPage = read_json("the deleted keys", &response.body)?;
            visit(&page);
            if page.next.is_none() {
                return Ok(());
            }
            range.after = page.next;
        }
    }
}

/// Returns whether so many records are missing that a fault is likelier than their deletion. A provider that has lost a
/// permission or an index lists little or nothing, and does so consistently.
pub(crate) fn is_mass_deletion(found: u64, missing: u64) -> bool {
    if found == 0 { missing > 1 } else { missing >= found.max(MASS_DELETION_RECORDS_MIN) }
}

/// The future of [`Records::list`].
#[must_use = "records are not listed unless this is awaited"]
pub struct ListRecords<'a, T>(StepFuture<'a, RecordRange>, PhantomData<fn() -> T>);

impl<T> ListRecords<'_, T> {
    /// Starts after the [`next`](RecordPage::next) of the previous page, or with `None` at the beginning.
    pub fn after(mut self, next: impl Into<Option<String>>) -> Self {
        self.0.draft().after = next.into();
        self
    }

    /// Returns at most this many records, instead of 1,000. A page also ends at `limits.response_kib`.
    pub fn limit(mut self, limit: u32) -> Self {
        self.0.draft().limit = limit;
        self
    }
}

impl<T: DeserializeOwned> Future for ListRecords<'_, T> {
    type Output = Result<RecordPage<T>, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let (_, response) = ready!(self.0.poll(cx, |range| (Step::ListRecords(range), "list records".to_owned())))?;
        Poll::Ready(read_json("the records", &response.body))
    }
}

/// The future of [`Records::put`], [`Records::delete`] and [`Records::write`]. It returns the records' new version.
#[must_use = "records are not changed unless this is awaited"]
pub struct WriteRecords<'a>(StepFuture<'a, Vec<RecordWrite>>);

impl WriteRecords<'_> {
    /// Fails with [`StepErrorKind::Conflict`] unless the record has this version, which is 0 if it does not exist.
    ///
    /// The failure's [response](Failure::response) names the keys: `{"conflicts":["a"]}`.
    pub fn if_version(mut self, version: u64) -> Self {
        self.0.draft().iter_mut().for_each(|write| write.version = Some(version));
        self
    }
}

impl Future for WriteRecords<'_> {
    type Output = Result<u64, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        #[derive(Deserialize)]
        struct Written {
            version: u64,
        }

        let build = |writes| (Step::WriteRecords(writes), "write records".to_owned());
        let (handle, response) = ready!(self.0.poll(cx, build))?;
        if response.status == 409 {
            let reason = self.0.reason(handle, "a record has another version than required");
            let response = Some(Response::new(handle, response).into());
            return Poll::Ready(Err(Failure::Step { kind: StepErrorKind::Conflict, reason, response }));
        }
        Poll::Ready(read_json("the version", &response.body).map(|Written { version }| version))
    }
}
