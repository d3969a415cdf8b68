//! Uses common crates with their default features. The test host then replays the run, and compares its random values.

use forebay_sdk::{Connector, Context, Failure};
use hmac::{KeyInit, Mac};
use sha2::Digest;

struct Crates;

forebay_sdk::export!(Crates);

impl Connector for Crates {
    async fn run(ctx: &Context) -> Result<(), Failure> {
        assert_eq!(serde_json::json!({ "a": [1] }).to_string(), r#"{"a":[1]}"#);
        assert_eq!(serde_yaml::from_str::<Vec<u8>>("- 1")?, [1]);
        assert_eq!("a = 1".parse::<toml::Table>()?["a"].as_integer(), Some(1));
        assert_eq!(&csv::Reader::from_reader(&b"a\n\"b,c\""[..]).records().next().unwrap()?[0], "b,c");
        assert_eq!(quick_xml::escape::unescape("a&amp;b")?, "a&b");
        assert_eq!(indexmap::IndexSet::from([2, 1, 2]).as_slice().len(), 2);
        assert_eq!(itertools::Itertools::unique([1, 2, 1].iter()).count(), 2);
        assert_eq!(("0.1".parse::<rust_decimal::Decimal>()? * rust_decimal::Decimal::from(3)).to_string(), "0.3");
        assert_eq!(
            std::io::read_to_string(flate2::read::GzDecoder::new(flate2::read::GzEncoder::new(
                &b"a"[..],
                Default::default()
            )))?,
            "a"
        );
        assert_eq!(Failure::from(anyhow::anyhow!("b").context("a")).to_string().get(..4), Some("a: b"));
        assert_eq!(chrono::Local::now().to_rfc3339(), "2023-11-14T22:13:20+00:00");
        assert_eq!(chrono::Utc::now().with_timezone(&chrono_tz::Asia::Tokyo).to_rfc3339(), "2023-11-15T07:13:20+09:00");
        assert_eq!(time::OffsetDateTime::now_utc().unix_timestamp(), 1_700_000_000);
        assert_eq!(jiff::ZonedDateTime::now().in_tz("Europe/Berlin")?.hour(), 23);
        assert_eq!(humantime::format_rfc3339(std::time::SystemTime::now()).to_string(), "2023-11-14T22:13:20Z");
        assert_eq!(uuid::Uuid::now_v7().get_timestamp().unwrap().to_unix().0, 1_700_000_000);
        assert_eq!(ulid::Ulid::generate().timestamp_ms(), 1_700_000_000_000);
        assert_eq!(nanoid::nanoid!().len(), 21);
        assert_eq!(rand::random_range(7..8), 7);
        assert_eq!(regex::Regex::new(r"\w+")?.find_iter("é a").count(), 2);
        assert_eq!(url::Url::parse("https://bücher.test/a b")?.as_str(), "https://xn--bcher-kva.test/a%20b");
        assert_eq!(base64::Engine::encode(&base64::prelude::BASE64_STANDARD, "a"), "YQ==");
        assert_eq!(hex::encode("a"), "61");
        assert_eq!(semver::Version::parse("1.2.3")?.minor, 2);
        assert_eq!(heck::AsSnakeCase("OrderId").to_string(), "order_id");
        assert_eq!(unicode_segmentation::UnicodeSegmentation::graphemes("e\u{301}", true).count(), 1);
        assert_eq!(sha2::Sha256::digest("abc")[..3], [0xba, 0x78, 0x16]);
        assert_eq!(sha1::Sha1::digest("abc")[..3], [0xa9, 0x99, 0x3e]);
        assert_eq!(hmac::Hmac::<sha2::Sha256>::new_from_slice(b"")?.finalize().into_bytes()[..3], [0xb6, 0x13, 0x67]);
        assert_eq!(blake3::hash(b"").as_bytes()[..3], [0xaf, 0x13, 0x49]);
        assert_eq!(crc32fast::hash(b"123456789"), 0xcbf4_3926);
        assert_eq!(ahash::AHashSet::from([1, 2, 1]).len(), 2);
        ctx.sleep(std::time::Duration::from_secs(1)).await?;
        ctx.set_result(&(uuid::Uuid::now_v7().to_string(), nanoid::nanoid!(), rand::random::<u32>()))
    }
}
