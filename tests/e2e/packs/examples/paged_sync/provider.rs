//! A fake Gitea for the tests of paged syncs. It lists its issues by page number, and a test can make it change them or
//! misbehave during a listing.

use forebay_testkit::receiver::{Latch, ReceivedRequest, Reply};
use http::{HeaderMap, StatusCode};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::{Value, json};

use super::Titles;

/// The table refuses the first by a constraint, and PostgreSQL has no text for the second.
const UNSTORABLE_TITLES: [&str; 2] = ["forbidden", "a\0b"];
/// A storm draws from few keys, so that it often deletes and restores the same.
const STORM_KEYS: usize = 40;

#[derive(Default)]
pub(super) struct Provider {
    pub(super) issues: Vec<Value>,
    /// Those that have not been sent yet.
    pub(super) webhooks: Vec<Value>,
    pub(super) page_size: usize,
    /// Holds back the next page, after it has been read.
    pub(super) latch: Option<Latch>,
    /// Changes the issues after the next page.
    pub(super) after_page: Option<fn(&mut Vec<Value>)>,
    pub(super) empty_page: Option<usize>,
    /// Whether every page is the first.
    pub(super) is_stuck: bool,
    /// Names the page that follows another.
    pub(super) next_page: Option<fn(usize) -> usize>,
    /// If set, the issues change and move between any two pages.
    pub(super) storm: Option<StdRng>,
    /// The latest version.
    seconds: u32,
}

pub(super) fn issue(id: &str, title: &str, seconds: u32) -> Value {
    let updated_at = format!("2027-01-01T{:02}:{:02}:{:02}Z", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    json!({"id": id, "title": title, "state": "open", "updated_at": updated_at})
}

impl Provider {
    pub(super) fn new(count: usize, page_size: usize) -> Self {
        let issues = (1..=count).map(|id| issue(&id.to_string(), "first", 0)).collect();
        Self { issues, page_size, ..Self::default() }
    }

    pub(super) fn titles(&self) -> Titles {
        let pair = |issue: &Value| Some((issue["id"].as_str()?.to_owned(), issue["title"].as_str()?.to_owned()));
        self.issues.iter().filter_map(pair).collect()
    }

    /// Returns the keys that a round must report, in order.
    pub(super) fn unstorable(&self) -> Vec<String> {
        self.titles()
            .into_iter()
            .filter(|(_, title)| UNSTORABLE_TITLES.contains(&title.as_str()))
            .map(|it| it.0)
            .collect()
    }

    pub(super) fn create(&mut self, id: &str, title: &str) {
        self.issues.push(issue(id, title, 0));
        self.edit(id, title);
    }

    pub(super) fn edit(&mut self, id: &str, title: &str) {
        self.seconds += 1;
        let index = self.find(id).expect("the issue exists");
        self.issues[index] = issue(id, title, self.seconds);
        self.edit_in_place(id, title);
    }

    /// Edits an issue without changing its version.
    pub(super) fn edit_in_place(&mut self, id: &str, title: &str) {
        let index = self.find(id).expect("the issue exists");
        self.issues[index]["title"] = title.into();
        self.webhooks.push(json!({"action": "edited", "issue": self.issues[index]}));
    }

    pub(super) fn delete(&mut self, id: &str) {
        let issue = self.issues.remove(self.find(id).expect("the issue exists"));
        self.webhooks.push(json!({"action": "deleted", "issue": issue}));
    }

    fn find(&self, id: &str) -> Option<usize> {
        self.issues.iter().position(|issue| issue["id"] == id)
    }

    /// Changes a few issues, and returns webhooks to send. They are late and out of order, and some are lost or repeated.
    pub(super) fn stir(&mut self, rng: &mut StdRng) -> Vec<Value> {
        self.change(rng);
        self.change(rng);
        self.webhooks.shuffle(rng);
        let mut due = self.webhooks.split_off(self.webhooks.len().saturating_sub(rng.random_range(0..4)));
        match rng.random_range(0..5) {
            0 => due.clear(),
            1 => self.webhooks.extend(due.first().cloned()),
            _ => {}
        }
        due
    }

    fn change(&mut self, rng: &mut StdRng) {
        let id = rng.random_range(1..=STORM_KEYS).to_string();
        let title = match UNSTORABLE_TITLES.get(rng.random_range(0..16)) {
            Some(title) => (*title).to_owned(),
            None => format!("title {}", rng.random_range(0..1_000_000)),
        };
        match (self.find(&id), rng.random_range(0..4)) {
            // This has no webhook, and may have the version of its deletion.
            (None, 0) => self.issues.insert(0, issue(&id, &title, self.seconds)),
            (None, _) => self.create(&id, &title),
            (Some(_), 0) => self.delete(&id),
            (Some(_), 1) => self.edit_in_place(&id, &title),
            (Some(_), _) => self.edit(&id, &title),
        }
    }

    /// Ends the storm. The listing goes on repeating some issues, and its total counts them.
    pub(super) fn calm(&mut self) {
        self.storm = None;
        let copies = [0, 1, self.issues.len() - 1].map(|index| self.issues[index].clone());
        self.issues.extend(copies);
    }

    pub(super) fn handle(&mut self, request: &ReceivedRequest) -> Reply {
        let mut headers = HeaderMap::new();
        if request.path.ends_with("/user") {
            return Reply::Custom { status: StatusCode::OK, headers, body: r#"{"login":"ada"}"#.into() };
        }
        let mut parameters = request.query.as_deref().unwrap_or_default().split('&');
        let number = parameters.find_map(|parameter| parameter.strip_prefix("page=")?.parse().ok());
        let number: usize = number.filter(|_| !self.is_stuck).unwrap_or(1);
        let mut page = self.issues.chunks(self.page_size).nth(number - 1).unwrap_or_default().to_vec();
        if self.empty_page == Some(number) {
            page.clear();
        }
        headers.insert("x-total-count", self.issues.len().into());
        if let Some(next_page) = self.next_page {
            headers.insert("x-next-page", next_page(number).into());
        }
        if let Some(change) = self.after_page.take() {
            change(&mut self.issues);
        }
        if let Some(mut rng) = self.storm.take() {
            self.disturb(&mut page, &mut rng);
            self.storm = Some(rng);
        }
        let reply = Reply::Custom { status: StatusCode::OK, headers, body: json!(page).to_string().into() };
        match self.latch.take() {
            Some(latch) => Reply::After(latch, Box::new(reply)),
            None => reply,
        }
    }

    fn disturb(&mut self, page: &mut Vec<Value>, rng: &mut StdRng) {
        self.change(rng);
        match rng.random_range(0..8) {
            0 => page.clear(),
            1 => self.issues.shuffle(rng),
            2 => self.issues.rotate_right(1),
            3 => page.extend(page.first().cloned()),
            4 => page.extend(self.webhooks.first().map(|old| old["issue"].clone())),
            5 if !page.is_empty() => page.push(json!({"title": "no key"})),
            _ => page.reverse(),
        }
    }
}
