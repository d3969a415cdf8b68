//! Finds the run that a request refers to: by its Event, or by a callback URL.

use bytes::Bytes;
use forebay_core::model::event::{API_KEY_PREFIX, CONNECTION_KEY_PREFIX};
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::work_item::WorkState;
use forebay_sql::{columns, query, row_struct};

use crate::StoreError;
use crate::handles::Runs;

const ORIGINAL_RUN: &str = "
    SELECT work_item.id FROM event {join} work_item {index:PRIMARY} ON work_item.ordinal = {original_item}
    WHERE event.id = :event";

const CHAIN: &str = "SELECT chain_id FROM work_item WHERE id = :run AND chain_id IS NOT NULL";

const DEDUP_KEY: &str = "
    SELECT dedup_key FROM work_item {join} event ON event.id = work_item.event_id WHERE work_item.id = :run";

const CALLBACK: &str = "
    SELECT work_item.tenant, work_item.pack, work_item.generation, work_item.state, step.response_body AS url,
        event.id IS NOT NULL AS is_used
    FROM work_item
    {join} step ON step.work_item_id = work_item.id AND step.number = :number AND step.kind = {step_callback}
    LEFT JOIN event ON event.tenant = work_item.tenant AND event.route = :route AND event.dedup_key = :dedup_key
    WHERE work_item.id = :run";

const HAS_URL: &str = "
    SELECT EXISTS (SELECT 1 FROM step WHERE work_item_id = :run AND number = :number AND response_body = :url)";

const REPLAY: &str = "SELECT id, state, generation FROM work_item WHERE replay_of = :run";

row_struct! {
    /// A genuine callback URL.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Callback {
        /// The tenant of the run that created it.
        pub tenant: TenantName,
        /// The pack of that run.
        pub pack: PackName,
        /// The generation of that run, or of its last replay.
        pub generation: GenerationNumber,
        /// The state of that run, or of its last replay. A replay that no longer has the URL counts as done.
        pub state: WorkState,
        /// Whether the URL has received its request.
        pub is_used: bool,
    }
}

impl Runs<'_> {
    /// Returns the run that was created together with an Event, as opposed to its replays and timers.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn original_run(self, event: EventId) -> Result<Option<WorkItemId>, StoreError> {
        self.store.query_optional(query!(ORIGINAL_RUN, event)).await
    }

    /// Returns the first of the runs that have continued as `run`, or `run` itself if it is no successor.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn first_predecessor(self, run: WorkItemId) -> Result<WorkItemId, StoreError> {
        Ok(self.store.query_optional(query!(CHAIN, run)).await?.unwrap_or(run))
    }

    /// Returns `true` if the run exists, and its Event came from the API.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn is_from_api(self, run: WorkItemId) -> Result<bool, StoreError> {
        let key: Option<String> = self.store.query_optional(query!(DEDUP_KEY, run)).await?;
        Ok(key.is_some_and(|key| key.starts_with(API_KEY_PREFIX) && !key.starts_with(CONNECTION_KEY_PREFIX)))
    }

    /// Checks a token against the step that it names. Returns `None` if it is forged, or its run has been deleted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) while copying a journal that a replay
    /// inherits.
    pub async fn callback(self, token: &CallbackToken) -> Result<Option<Callback>, StoreError> {
        let SignalAddress { name, key } = SignalAddress::for_callback(token);
        let query = query!(CALLBACK, run = token.run, number = token.step, route = name.as_str(), dedup_key = key);
        let row: Option<(Callback, Option<Bytes>)> =
            self.store.query(query).await?.optional(columns!(callback, url))?;
        let Some((mut callback, Some(url))) = row else { return Ok(None) };
        if !CallbackToken::from_url(&String::from_utf8_lossy(&url)).is_ok_and(|issued| issued.matches(token)) {
            return Ok(None);
        }
        // The replay of a dead run inherits its URLs, unless it has been allowed to create new ones.
        let mut run = token.run;
        while callback.state == WorkState::Dead
            && let Some(replay) =
                self.store.query(query!(REPLAY, run)).await?.optional(columns!(id, state, generation))?
        {
            (run, callback.state, callback.generation) = replay;
        }
        if run != token.run {
            self.store.journals().complete_inheritance(run).await?;
        }
        if run != token.run && !self.store.query_one::<bool, _>(query!(HAS_URL, run, number = token.step, url)).await? {
            callback.state = WorkState::Done;
        }
        Ok(Some(callback))
    }
}
