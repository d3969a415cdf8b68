//! The records of a [`TestHost`](super::TestHost).

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;

use super::json;
use crate::export::bindings::forebay::connector::steps::{RecordRange, RecordWrite};
use crate::{HttpResponse, Record, RecordPage};

#[derive(Debug, Clone, Default)]
pub(super) struct RecordStore {
    records: BTreeMap<String, Record<Box<RawValue>>>,
    /// The version of the latest write.
    version: u64,
}

impl RecordStore {
    pub(super) fn put(&mut self, key: String, value: Vec<u8>) {
        self.write(vec![RecordWrite { key, value: Some(value), version: None }]);
    }

    pub(super) fn values<T: DeserializeOwned>(&self) -> BTreeMap<String, T> {
        let parse = |value: &RawValue| serde_json::from_str(value.get()).expect("the record should match the type");
        self.records.iter().map(|(key, record)| (key.clone(), parse(&record.value))).collect()
    }

    pub(super) fn get(&self, mut keys: Vec<String>) -> HttpResponse {
        keys.sort();
        keys.dedup();
        let records = keys.iter().filter_map(|key| self.records.get(key).cloned()).collect();
        json(&RecordPage { records, next: None })
    }

    pub(super) fn list(&self, RecordRange { prefix, after, limit }: RecordRange) -> HttpResponse {
        let is_listed = |key: &String| key.starts_with(&prefix) && Some(key) > after.as_ref();
        let mut listed = self.records.values().filter(|record| is_listed(&record.key));
        let records: Vec<_> = listed.by_ref().take(limit as usize).cloned().collect();
        let next = listed.next().and(records.last()).map(|last| last.key.clone());
        json(&RecordPage { records, next })
    }

    pub(super) fn write(&mut self, writes: Vec<RecordWrite>) -> HttpResponse {
        let stored_version = |key: &str| self.records.get(key).map_or(0, |record| record.version);
        let conflicts = writes.iter().filter(|write| write.version.is_some_and(|it| it != stored_version(&write.key)));
        let conflicts = Vec::from_iter(conflicts.map(|write| &write.key));
        if !conflicts.is_empty() {
            return HttpResponse { status: 409, ..json(&json!({ "conflicts": conflicts })) };
        }
        self.version += 1;
        for RecordWrite { key, value, .. } in writes {
            self.records.remove(&key);
            if let Some(value) = value {
                let value = serde_json::from_slice(&value).expect("the SDK writes JSON");
                self.records.insert(key.clone(), Record { key, version: self.version, value });
            }
        }
        json(&json!({ "version": self.version }))
    }
}
