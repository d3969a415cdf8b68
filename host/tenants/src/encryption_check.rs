//! Checks that everything that is stored encrypted can be decrypted with this host's keys.
//!
//! A host with the wrong key file would otherwise only fail once a request needs a credential. `forebay doctor` calls
//! [`check_encryption`] once, and a running host repeats [`EncryptionCheck::run`] for `/readyz`. That reads the
//! resources from the host's cache, and decrypts each version only once per set of keys.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use forebay_core::health::{Finding, Severity, abbreviate};
use forebay_platform::env;
use forebay_platform::secrets::{ENCRYPTION_KEY_FILE, Secrets};
use forebay_store::Resource;
use serde::de::IgnoredAny;

use crate::keyring::{self, KeyFileError, Keys, Unreadable};
use crate::resources::{ENCRYPTED_KINDS, LINK_KIND};
use crate::{BINDING_KIND, Tenants};

const NAME: &str = "encryption key";
const LISTED_MAX: usize = 3;

/// The check of a running host, with what it has found so far.
#[derive(Default)]
pub struct EncryptionCheck {
    /// The state that `findings` describe.
    checked: Option<CheckedState>,
    results: Results,
    findings: Vec<Finding>,
}

/// The inputs of a check. It is repeated only when they change.
#[derive(PartialEq, Eq)]
struct CheckedState {
    key_ids: Result<Vec<String>, KeyFileError>,
    /// A number that changes whenever an encrypted resource does.
    revision: u64,
}

/// The results by version. All resources take their versions from one counter, so a version identifies its resource.
type Results = HashMap<u64, Result<(), Unreadable>>;

/// Checks `resources` of any kind against the key file in `secrets`.
pub fn check_encryption(secrets: &Secrets, resources: &[Resource]) -> Vec<Finding> {
    let encrypted = resources.iter().filter(|resource| {
        let kind = &*resource.key.kind;
        ENCRYPTED_KINDS.contains(&kind) || (kind == BINDING_KIND && keyring::is_sealed(resource))
    });
    check(&keyring::read(secrets), encrypted, &mut Results::new())
}

impl EncryptionCheck {
    /// Catches up with the key file and the resources of `tenants`, and returns the findings.
    ///
    /// This also creates the first seed key. It is stored encrypted, so it can only be created once there is a key
    /// file, which an operator may add while the host runs.
    pub async fn run(&mut self, tenants: &Tenants) -> Vec<Finding> {
        let missing_seed_key = tenants.resources.prepare_seed_keys().await;
        let keys = tenants.keyring.current();
        let key_ids = keys.clone().map(|keys| keys.iter().map(|key| key.id.clone()).collect());
        // The key that the documents of an earlier format need may have been added since the start.
        if self.checked.as_ref().is_none_or(|checked| checked.key_ids != key_ids)
            && let Err(error) = tenants.convert_documents().await
        {
            return vec![Finding::failure(NAME, error)];
        }
        let state = CheckedState { key_ids, revision: tenants.resources.encrypted_revision() };
        if self.checked.as_ref() != Some(&state) {
            let mut results = std::mem::take(&mut self.results);
            // Earlier results stay valid only while the keys are the same.
            if self.checked.take().is_none_or(|checked| checked.key_ids != state.key_ids) {
                results.clear();
            }
            let resources = Arc::clone(&tenants.resources);
            let pass = env::spawn_blocking(move || {
                let entries = resources.encrypted();
                let findings = check(&keys, entries.iter().map(|entry| &entry.resource), &mut results);
                (findings, results)
            });
            if let Ok((findings, results)) = pass.await {
                self.findings = findings;
                self.results = results;
                self.checked = Some(state);
            }
        }
        self.findings.iter().cloned().chain(missing_seed_key).collect()
    }
}

/// Decrypts the `resources` that have no result yet, and drops the results of all others.
fn check<'r>(keys: &Keys, resources: impl Iterator<Item = &'r Resource>, results: &mut Results) -> Vec<Finding> {
    let mut earlier = std::mem::take(results);
    let mut locked = Vec::new();
    let mut damaged = Vec::new();
    let mut lacking = BTreeSet::new();
    for resource in resources {
        let open = || keyring::open::<IgnoredAny>(keys.as_deref().unwrap_or_default(), resource).map(drop);
        let result = earlier.remove(&resource.version).unwrap_or_else(open);
        match &result {
            Ok(()) => {}
            Err(Unreadable::Damaged) => damaged.push(resource),
            Err(Unreadable::UnknownKey(id)) => {
                lacking.insert(id.clone());
                locked.push(resource);
            }
        }
        results.insert(resource.version, result);
    }
    let total = results.len();
    let mut findings = Vec::new();
    if !locked.is_empty() {
        let ids = abbreviate(lacking.iter(), LISTED_MAX);
        let cause = match keys {
            Ok(keys) if keys.is_empty() => format!("the secrets directory has no {ENCRYPTION_KEY_FILE}"),
            Ok(_) => format!("{ENCRYPTION_KEY_FILE} lacks their key ({ids})"),
            Err(reason) => reason.to_string(),
        };
        findings.push(unreadable(&locked, total, &cause).with_remedy(format_args!(
            "put the lines of the original {ENCRYPTION_KEY_FILE} into the secrets directory (--secrets) of every host, \
             which needs no restart; if the key is lost, write a new one, and delete and set each of them again"
        )));
    } else if let Err(reason) = keys {
        findings.push(Finding::failure(NAME, reason).with_remedy(format_args!("correct {ENCRYPTION_KEY_FILE}")));
    }
    if !damaged.is_empty() {
        let cause = format!("they are damaged, whichever key is in {ENCRYPTION_KEY_FILE}");
        findings.push(unreadable(&damaged, total, &cause).with_remedy("remove them, and set them again"));
    }
    if findings.is_empty() {
        findings.push(match total {
            0 => Finding::ok(NAME, "nothing is stored encrypted"),
            _ => Finding::ok(NAME, format_args!("{ENCRYPTION_KEY_FILE} decrypts all {total} credentials and secrets")),
        });
    }
    findings
}

fn unreadable(resources: &[&Resource], total: usize, cause: &str) -> Finding {
    let names = resources.iter().map(|Resource { key, .. }| match &key.tenant {
        Some(tenant) => format!("{} `{}` of tenant `{tenant}`", key.kind, key.name),
        None => format!("shared {} `{}`", key.kind, key.name),
    });
    let detail = format!(
        "{} of {total} credentials and secrets cannot be decrypted ({}), because {cause}",
        resources.len(),
        abbreviate(names, LISTED_MAX)
    );
    // No work waits for a link, and the next one replaces it, so unreadable links do not make the host unready.
    let are_links = resources.iter().all(|resource| resource.key.kind == LINK_KIND);
    Finding::new(NAME, if are_links { Severity::Warning } else { Severity::Failure }, detail)
}
