//! The rules that apply only to a manifest that is being built or installed.
//!
//! Hosts parse the manifests of stored generations again at every start, so [`parse_manifest`] must keep accepting
//! whatever a release has accepted. A stricter rule belongs here instead.

use forebay_toml_schema::Report;
use serde_json::Value;

use super::{parse_manifest, presets, statements};
use crate::LoadError;

const DEDUP_KEY_MISSING: &str = "is missing, so a webhook that is sent again would run again: add the location of its \
                                 ID, such as `dedup_key = { header = \"x-request-id\" }`, or `dedup_key = \"none\"`";

/// Checks a manifest for a pack that is not installed yet.
///
/// # Errors
///
/// Lists the problems, one per line. These include those that [`parse_manifest`] finds.
pub fn check_new_manifest(text: &str) -> Result<(), LoadError> {
    let manifest = parse_manifest(text)?;
    let mut report = Report::default();
    if let Some(document) = report.parse_toml("pack.toml", text) {
        check_dedup_keys(document, &mut report);
    }
    statements::check_scopes(&manifest.destinations, &mut report);
    if report.is_ok() { Ok(()) } else { Err(LoadError(report.into_messages().join("\n"))) }
}

/// Reports each route that neither has a `dedup_key` nor says that it has none, by itself or through its preset.
pub(crate) fn check_dedup_keys(mut document: Value, report: &mut Report) {
    presets::expand(&mut document);
    for (index, route) in document["routes"].as_array().into_iter().flatten().enumerate() {
        if route.get("dedup_key").is_none() {
            report.reject(&format!("routes[{index}].dedup_key"), DEDUP_KEY_MISSING);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PRESETS;

    fn manifest(keys: &str) -> String {
        format!("name = 'p'\nversion = '1'\n[[routes]]\npath = 'a'\n{keys}")
    }

    #[test]
    fn only_a_new_manifest_must_mention_its_dedup_keys() {
        for keys in ["verify = 'plain'", "verify = 'basic'\nsecret = 's'", "verify = 'plain'\nsignal = 'paid'"] {
            let error = check_new_manifest(&manifest(keys)).unwrap_err().0;
            assert!(error.starts_with("pack.toml line 3: `routes[0].dedup_key` is missing"), "{error}");
            let declared = manifest(&format!("{keys}\ndedup_key = 'none'"));
            check_new_manifest(&declared).unwrap();
            assert_eq!(parse_manifest(&manifest(keys)).unwrap(), parse_manifest(&declared).unwrap());
        }
    }

    #[test]
    fn only_a_new_statement_must_mention_its_tenant() {
        let text = "name = 'p'\nversion = '1'\nflows = ['f']\ndestinations = ['db']\n\
                    [statements.db.pay]\nsql = 'DELETE FROM debt WHERE id = :id'\nkey = ['id']\nkey_scope = 's'";
        let error = check_new_manifest(text).unwrap_err().0;
        assert!(
            error.contains("`statements.db.pay` has no `:tenant`") && error.contains("all_tenants = true"),
            "{error}"
        );
        check_new_manifest(&format!("{text}\nall_tenants = true")).unwrap();
        let must_change = |text: &str| parse_manifest(text).unwrap().destinations[0].statements["pay"].must_change;
        assert!(must_change(text) && !must_change(&format!("{text}\nmust_change = false")));
    }

    #[test]
    fn every_preset_decides_on_a_dedup_key_that_a_route_can_drop() {
        for (name, _) in PRESETS {
            let text = manifest(&format!("verify = '{name}'\nsecret = 's'"));
            check_new_manifest(&text).unwrap();
            assert_eq!(parse_manifest(&format!("{text}\ndedup_key = 'none'")).unwrap().routes[0].dedup_key, None);
        }
    }
}
