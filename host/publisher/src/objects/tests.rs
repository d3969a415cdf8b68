//! Opens buckets in each of the ways that stores and deployments need.

use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_platform::outbound::testing::{Sink, SinkResponse};
use http::Method;
use object_store::signer::Signer as _;

use super::*;

#[tokio::test]
async fn virtual_hosted_bucket_is_a_subdomain_of_the_endpoint() {
    for (endpoint, is_virtual_hosted, expected) in [
        (None, false, "https://s3.us-east-1.amazonaws.com/objects/a?"),
        (None, true, "https://objects.s3.us-east-1.amazonaws.com/a?"),
        (Some("https://s3.example:9000/"), false, "https://s3.example:9000/objects/a?"),
        (Some("https://s3.example:9000/"), true, "https://objects.s3.example:9000/a?"),
    ] {
        let endpoint = endpoint.map(str::to_owned);
        let location = S3Location { endpoint, is_virtual_hosted, ..fake_s3::location(String::new()) };
        let bucket = location.builder(&AmazonS3Builder::new()).unwrap().build().unwrap();
        // With a static key, this sends nothing.
        let url = bucket.signed_url(Method::GET, &"a".into(), CHECK_TIMEOUT).await.unwrap();
        assert!(url.as_str().starts_with(expected), "{url}");
    }
}

#[tokio::test]
async fn role_gets_its_key_from_where_the_environment_says() {
    // The library asks for a token, the role's name and its key, in that order.
    let turn = AtomicUsize::new(0);
    let issuer = Sink::start(move |_| {
        let key = r#"{"AccessKeyId":"test-key","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;
        let key = if turn.fetch_add(1, Ordering::Relaxed) < 2 { "name" } else { key };
        SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{key}", key.len()))
    })
    .await;
    let issuer_url = format!("http://{}", issuer.address);
    let environment = AmazonS3Builder::new()
        .with_metadata_endpoint(&issuer_url)
        // These are meant for other programs.
        .with_config(AmazonS3ConfigKey::S3Endpoint, &issuer_url)
        .with_access_key_id("unknown-key");
    let location = fake_s3::location(format!("http://{}", fake_s3::start().await));
    let builder = S3Location { credentials: S3Credentials::Role, ..location }.builder(&environment).unwrap();
    // Without this, the library could ask the machine's own metadata service.
    assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::MetadataEndpoint), Some(issuer_url));

    let bucket = builder.build().unwrap();
    bucket.put(&"a".into(), PutPayload::from_static(b"content")).await.unwrap();
    assert_eq!(bucket.get(&"a".into()).await.unwrap().bytes().await.unwrap(), "content");
}

#[tokio::test]
async fn store_without_bulk_deletes_passes_the_check() {
    fake_s3::location(format!("http://{}", fake_s3::start().await)).check().await.unwrap();
}
