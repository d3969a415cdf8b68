//! Tests for a pack whose generations target two incompatible versions of the guest contract.

use bytes::Bytes;
use forebay_store::testing::Fixture;
use forebay_wasm::testing::{example, next_version_component};

use super::rollout::{TestHost, hostile, version, with_manifest};
use super::*;

/// Number of events per generation. Webhooks alternate between the generations.
const EVENTS: u32 = 16;

/// Returns version `0.1.{number}` of the example pack with its component replaced.
fn with_component(number: u32, component: &[u8]) -> Bytes {
    let text = example("hostile").manifest_text.replace("0.1.0", &format!("0.1.{number}"));
    PackFile::encode(&text, component).unwrap().into()
}

// GST-6
#[tokio::test(flavor = "multi_thread")]
async fn rollout_and_rollback_across_contract_versions() {
    let host = TestHost::start(Fixture::new().await).await;
    host.roll_out(version(1)).await;
    host.deliver_until_done(1, "before").await;
    let switch = host.roll_out(with_component(2, &next_version_component())).await;
    assert_eq!(switch.active, Some(GenerationNumber(2)));

    // Both generations process their own events concurrently.
    let mut webhooks = Vec::new();
    for number in 0..EVENTS {
        for generation in [1, 2] {
            let text = format!("{number} of {generation}");
            let body = format!(r#"{{"do":"note","text":"{text}"}}"#);
            let event = host.fixture.event(&text, None, &body);
            webhooks.push((
                event.id,
                event.work_item_id,
                generation,
                if generation == 1 { text } else { body.clone() },
            ));
            host.deliver(generation, event).await;
        }
    }
    for (event, id, generation, note) in webhooks {
        while host.fixture.store.work_item(id).await.unwrap().unwrap().state != WorkState::Done {
            tokio::task::yield_now().await;
        }
        let detail = host.fixture.store.event(event).await.unwrap().unwrap();
        assert_eq!(detail.work_items[0].note.as_deref(), Some(note.as_str()));
        assert_eq!(detail.messages.len(), usize::from(generation == 2), "only generation 2 emits a message");
    }

    // Verification and rollback work across contract versions.
    let permit = host.supervisor.rollouts().try_acquire_upload().unwrap();
    let verification = host.supervisor.verifier().verify_last(Some(hostile()), 100, &permit).await.unwrap();
    assert_eq!((verification.same, verification.differing, verification.unknown), (u64::from(2 * EVENTS) + 1, 0, 0));
    drop(permit);
    let rollback = host.supervisor.rollouts().rollback(&hostile(), None).await.unwrap();
    assert_eq!((rollback.active, rollback.previous), (Some(GenerationNumber(1)), Some(GenerationNumber(2))));
    host.deliver_until_done(1, "after the rollback").await;
    host.deliver_until_done(2, "admitted just before it").await;
    host.supervisor.drain().await;
}

// GST-6
#[tokio::test(flavor = "multi_thread")]
async fn unsupported_or_mixed_contract_version_is_rejected() {
    let host = TestHost::start(Fixture::new().await).await;
    host.roll_out(with_component(1, &next_version_component())).await;
    let component_importing = |name: &str| {
        let text = format!(r#"(component (import "{name}" (instance (export "write" (func)))))"#);
        wat::parse_str(text).unwrap()
    };
    let mixed = r#"(component
        (import "forebay:connector/log@0.1.0" (instance (export "write" (func))))
        (import "forebay:connector/clock@0.2.0" (instance (export "now" (func)))))"#;
    for (component, reason) in [
        (component_importing("forebay:connector/log@0.3.0"), "unsupported version 0.3.0, expected 0.1.0 or 0.2.0"),
        (wat::parse_str(mixed).unwrap(), "component mixes contract versions"),
    ] {
        let error = host.install(with_component(2, &component)).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    // The host enforces manifest rules regardless of the contract version.
    let undeclared = with_manifest(|text| text.replace(r#"imports = ["log", "clock", "random"]"#, "imports = []"));
    let undeclared = PackFile::parse(&undeclared).unwrap().manifest_text;
    let undeclared = PackFile::encode(&undeclared, &next_version_component()).unwrap();
    let error = host.install(undeclared.into()).await.unwrap_err().to_string();
    assert!(error.contains("imports `forebay:connector/log@0.2.0`, which pack.toml does not declare"), "{error}");
    host.deliver_until_done(1, "still serving").await;
    host.supervisor.drain().await;
}
