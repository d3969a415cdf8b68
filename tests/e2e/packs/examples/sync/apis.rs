//! The two APIs of the `contact-sync` example, their users, and the contacts that both should end up with.
//!
//! Users never enter a value twice. If the sync writes one that an API has held before, that is an echo or a repeat.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_testkit::receiver::{ReceivedRequest, Reply};
use http::{HeaderMap, HeaderValue, StatusCode};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

const CRM: usize = 0;
const APP: usize = 1;
/// Users edit names only in the CRM and emails only in the app, so none of those edits may be lost. They edit phone
/// numbers on both sides, which causes conflicts.
const FIELDS: [&str; 3] = ["name", "email", "phone"];
const PHONE: usize = 2;
const BATCH_MAX: usize = 100;
/// One person in this many starts with a name that the app rejects.
const INVALID_EVERY: u64 = 40;

type Fields = [String; 3];

struct Contact {
    fields: Fields,
    copy_of: Option<String>,
    /// Its position in the feed of changes.
    position: u64,
}

impl Contact {
    /// Every value starts with the number of its person.
    fn person(&self) -> u64 {
        self.fields[0].split(' ').next().and_then(|number| number.parse().ok()).unwrap()
    }
}

#[derive(Default)]
struct Api {
    contacts: BTreeMap<u64, Contact>,
    /// IDs by position.
    feed: BTreeMap<u64, u64>,
    /// IDs by `copy_of`.
    copies: HashMap<String, u64>,
    /// Every value that a field has ever had.
    values: HashSet<String>,
    /// The source of IDs and positions.
    counter: u64,
}

impl Api {
    fn store(&mut self, id: Option<u64>, fields: Fields, copy_of: Option<String>) -> u64 {
        self.counter += 1;
        let id = id.unwrap_or(self.counter);
        let copy_of = self.remove(id).map_or(copy_of, |old| old.copy_of);
        self.values.extend(fields.clone());
        self.copies.extend(copy_of.clone().map(|original| (original, id)));
        self.feed.insert(self.counter, id);
        self.contacts.insert(id, Contact { fields, copy_of, position: self.counter });
        id
    }

    fn remove(&mut self, id: u64) -> Option<Contact> {
        let contact = self.contacts.remove(&id)?;
        self.feed.remove(&contact.position);
        contact.copy_of.as_ref().and_then(|original| self.copies.remove(original));
        Some(contact)
    }

    fn show(&self, id: u64) -> Value {
        let Some(Contact { fields: [name, email, phone], copy_of, .. }) = self.contacts.get(&id) else {
            return json!({"error": "not_found"});
        };
        json!({"id": id.to_string(), "copy_of": copy_of, "fields": {"name": name, "email": email, "phone": phone}})
    }

    fn changes(&self, cursor: u64) -> Value {
        let mut feed = self.feed.range(cursor + 1..);
        let page = Vec::from_iter(feed.by_ref().take(BATCH_MAX));
        let cursor = page.last().map_or(cursor, |(position, _)| **position);
        let contacts = Vec::from_iter(page.iter().map(|(_, id)| self.show(**id)));
        json!({"contacts": contacts, "cursor": cursor.to_string(), "has_more": feed.next().is_some()})
    }
}

/// What a finished round has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Round {
    /// The number of contacts that it has tried to create, change or delete.
    pub(crate) writes: usize,
    /// Whether both sides had the expected contacts afterwards.
    pub(crate) is_in_sync: bool,
}

pub(crate) struct Apis {
    sides: [Api; 2],
    /// The fields of each person who has not been deleted.
    expected: BTreeMap<u64, Fields>,
    /// The body of each write and its reply, by idempotency key.
    replies: HashMap<HeaderValue, (Value, Reply)>,
    rng: StdRng,
    /// Makes each value unique.
    entries: u64,
    /// The writes of the current round.
    writes: usize,
    /// Whether the current round has gone beyond the changes of the CRM.
    has_left_crm: bool,
    pub(crate) rounds: Vec<Round>,
    /// Echoes, repeats and other writes that the sync should not have made.
    pub(crate) faults: Vec<String>,
    /// The number of edits that users make when the current round has finished.
    pub(crate) edits_after_round: usize,
    /// The number of edits that users make after each request.
    pub(crate) edits_per_request: usize,
    /// Whether the next write to the CRM takes effect but is answered with 400, which ends its run.
    pub(crate) fails_next_crm_write: bool,
}

impl Apis {
    /// Puts two thirds of the people in the CRM, and the others in the app.
    pub(super) fn new(people: usize, rng: StdRng) -> Self {
        let mut apis = Self {
            sides: Default::default(),
            expected: BTreeMap::new(),
            replies: HashMap::new(),
            rng,
            entries: 0,
            writes: 0,
            has_left_crm: false,
            rounds: Vec::new(),
            faults: Vec::new(),
            edits_after_round: 0,
            edits_per_request: 0,
            fails_next_crm_write: false,
        };
        (0..people).for_each(|index| apis.add_person(if index % 3 == 0 { APP } else { CRM }));
        apis
    }

    /// Returns the number of people who are on both sides.
    pub(super) fn pairs(&self) -> usize {
        self.sides[APP].contacts.len()
    }

    pub(super) fn handle(&mut self, request: &ReceivedRequest) -> Reply {
        let side = if request.path.starts_with("/crm/") { CRM } else { APP };
        let reply = match request.path.rsplit('/').next().unwrap() {
            "changes" => {
                if std::mem::replace(&mut self.has_left_crm, side == APP) && side == CRM {
                    self.finish_round();
                }
                let mut query = url::form_urlencoded::parse(request.query.as_deref().unwrap_or_default().as_bytes());
                let cursor = query.find(|(name, _)| name == "cursor").map_or(0, |(_, cursor)| cursor.parse().unwrap());
                reply(StatusCode::OK, &self.sides[side].changes(cursor))
            }
            action => self.batch(side, action, request),
        };
        (0..self.edits_per_request).for_each(|_| self.edit());
        reply
    }

    fn batch(&mut self, side: usize, action: &str, request: &ReceivedRequest) -> Reply {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let inputs = body["inputs"].as_array().filter(|inputs| inputs.len() <= BATCH_MAX).unwrap();
        if action == "read" {
            let results = Vec::from_iter(inputs.iter().map(|input| self.sides[side].show(id_of(input).unwrap())));
            return reply(StatusCode::OK, &json!({"results": results}));
        }
        let key = &request.headers["idempotency-key"];
        if let Some((first, reply)) = self.replies.get(key) {
            self.faults.extend((*first != body).then(|| format!("two writes have the key {key:?}")));
            return reply.clone();
        }
        self.writes += inputs.len();
        let write = if action == "delete" { Self::delete } else { Self::upsert };
        let results = Vec::from_iter(inputs.iter().map(|input| write(self, side, input)));
        let fails = side == CRM && std::mem::take(&mut self.fails_next_crm_write);
        let reply = reply(if fails { StatusCode::BAD_REQUEST } else { StatusCode::OK }, &json!({"results": results}));
        self.replies.insert(key.clone(), (body, reply.clone()));
        reply
    }

    fn upsert(&mut self, side: usize, input: &Value) -> Value {
        let api = &mut self.sides[side];
        let copy_of = input["copy_of"].as_str();
        let id = id_of(input).or_else(|| api.copies.get(copy_of?).copied());
        let mut fields = match id.map(|id| api.contacts.get(&id)) {
            Some(Some(contact)) => contact.fields.clone(),
            Some(None) => return json!({"error": "not_found"}),
            None => Fields::default(),
        };
        for (field, name) in fields.iter_mut().zip(FIELDS) {
            let Some(value) = input["fields"][name].as_str() else { continue };
            self.faults.extend(api.values.contains(value).then(|| format!("side {side} has had `{value}` before")));
            value.clone_into(field);
        }
        if side == APP && is_invalid(&fields) {
            return json!({"error": "invalid_name"});
        }
        let id = api.store(id, fields, copy_of.map(str::to_owned));
        api.show(id)
    }

    fn delete(&mut self, side: usize, input: &Value) -> Value {
        let contact = self.sides[side].remove(id_of(input).unwrap());
        if contact.is_none_or(|contact| self.expected.contains_key(&contact.person())) {
            self.faults.push(format!("{input} on side {side} was deleted twice or without a reason"));
        }
        input.clone()
    }

    fn finish_round(&mut self) {
        let [crm, app] = self.sides.each_ref().map(|api| {
            let mut people = Vec::from_iter(api.contacts.values().map(|contact| (contact.person(), &contact.fields)));
            people.sort_unstable();
            people
        });
        let expected = self.expected.iter().map(|(person, fields)| (*person, &fields[..PHONE]));
        let is_in_sync = crm.iter().map(|(person, fields)| (*person, &fields[..PHONE])).eq(expected)
            && crm.iter().filter(|(_, fields)| !is_invalid(fields)).eq(&app);
        self.rounds.push(Round { writes: std::mem::take(&mut self.writes), is_in_sync });
        (0..std::mem::take(&mut self.edits_after_round)).for_each(|_| self.edit());
    }

    fn add_person(&mut self, side: usize) {
        self.entries += 1;
        let person = self.entries;
        let mut fields = FIELDS.map(|name| format!("{person} is the {name} of someone"));
        if side == CRM && person.is_multiple_of(INVALID_EVERY) {
            fields[0] = format!("{person} invalid");
        }
        self.expected.insert(person, fields.clone());
        self.sides[side].store(None, fields, None);
    }

    /// Creates, changes or deletes a contact, as a user.
    fn edit(&mut self) {
        let side = self.rng.random_range(CRM..=APP);
        let api = &mut self.sides[side];
        let start = self.rng.random_range(0..=api.counter);
        let (&id, contact) = api.contacts.range(start..).chain(&api.contacts).next().unwrap();
        let person = contact.person();
        let field = match self.rng.random_range(0..6) {
            0 => return self.add_person(side),
            // A person is deleted on one side only, so that the sync never has a reason to delete what is gone.
            1 if self.expected.remove(&person).is_some() => return drop(api.remove(id)),
            2 => PHONE,
            _ => side,
        };
        self.entries += 1;
        let mut fields = contact.fields.clone();
        fields[field] = format!("{person} has the edit {}", self.entries);
        if let Some(expected) = self.expected.get_mut(&person) {
            expected[field].clone_from(&fields[field]);
        }
        api.store(Some(id), fields, None);
    }
}

fn is_invalid(fields: &Fields) -> bool {
    fields[0].ends_with("invalid")
}

fn id_of(input: &Value) -> Option<u64> {
    input["id"].as_str()?.parse().ok()
}

fn reply(status: StatusCode, body: &Value) -> Reply {
    Reply::Custom { status, headers: HeaderMap::new(), body: body.to_string().into() }
}
