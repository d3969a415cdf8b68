//! The conversion of the encrypted documents of format 1.

use forebay_core::model::connection::ConnectionState;
use forebay_store::ResourceChange;
use forebay_store::testing::RawConnection;

use super::*;

fn form() -> Value {
    json!({
        "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        "check": "https://a.example/check",
    })
}

impl Cluster {
    fn document(&self, tenant: &str) -> Value {
        self.hosts[0].keyring.open(&self.hosts[0].resources.get(&key(tenant)).unwrap()).unwrap()
    }

    /// Stores the form `api` as format 1 did, and a connection to it that has a grant for `acme` and none for `gone`.
    async fn of_format_1() -> Self {
        let cluster = Self::new().await;
        let store = &cluster.fixture.store;
        let now = cluster.fixture.now();
        cluster.set("", form()).await;
        let mut document = cluster.document("");
        document["route_secrets"] = json!([]);
        document["account"] = Value::Null;
        for (tenant, client_id) in [("", None), ("acme", Some("form")), ("gone", None)] {
            let key = key(tenant);
            if let Some(tenant) = &key.tenant {
                store.packs().ensure_tenants(std::slice::from_ref(tenant), now).await.unwrap();
                document["spec"] = json!({"type": "connection"});
                document["client_id"] = json!(client_id);
                document["variables"] = if client_id.is_some() { json!({"site": "a"}) } else { json!({}) };
                document["account"] = json!({"last": 1, "has_connected": true});
                let accounts = serde_json::Map::from_iter([("api".to_owned(), document["account"].clone())]);
                store.format_1().adopt(tenant.clone(), accounts).await.unwrap();
            }
            let op = cluster.hosts[0].keyring.seal(&key, &document).unwrap();
            store.resources().change(ResourceChange { key, op, expected: None, count_max: None, now }).await.unwrap();
        }
        store.format_1().convert().await.unwrap();
        let mut raw = RawConnection::open(&cluster.fixture).await;
        raw.execute("UPDATE mark SET value = 100 WHERE name = 'format_1_resources'").await;
        raw.close().await;
        cluster
    }
}

fn key(tenant: &str) -> ResourceKey {
    ResourceKey::new(forebay_store::CREDENTIAL_KIND, tenant.parse().ok().as_ref(), "api")
}

#[tokio::test]
async fn documents_are_converted_once_by_hosts_that_have_the_key() {
    let cluster = Cluster::of_format_1().await;
    let store = &cluster.fixture.store;
    let version = async || store.resources().since(0).await.unwrap().version;
    let before = version().await;
    let no_secrets = cluster.fixture.directory.path().join("none");
    std::fs::create_dir(&no_secrets).unwrap();
    let env = cluster.fixture.env.clone();
    let secrets = Secrets::open(&no_secrets, env.clone()).unwrap();
    let keyless = Tenants::new(store.clone(), TenantDirectory::default(), secrets, Client::allowing(&[]).into(), env);
    keyless.convert_documents().await.unwrap();
    assert_eq!(version().await, before);

    let [first, second] = &cluster.hosts;
    tokio::try_join!(first.convert_documents(), second.convert_documents()).unwrap();
    first.resources.sync().await.unwrap();
    assert_eq!(cluster.document("")["presumes_renewal"], true);
    for (tenant, state) in [("acme", ConnectionState::Connected), ("gone", ConnectionState::Disconnected)] {
        let document = cluster.document(tenant);
        assert!(document["number"] == 1 && document.get("account").is_none(), "{document}");
        assert!(first.resources.get(&key(tenant)).unwrap().resource.unique_key.is_some());
        let entry = first.credentials.connection_entry(&tenant.parse().unwrap(), &"api.1".parse().unwrap());
        let entry = entry.unwrap();
        assert_eq!((entry.state, entry.site.is_some()), (state, tenant == "acme"));
    }

    let converted = version().await;
    first.convert_documents().await.unwrap();
    assert_eq!(version().await, converted);
}
