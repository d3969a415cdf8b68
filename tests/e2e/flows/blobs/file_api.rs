//! An API that serves and receives files of any size without keeping them in memory.
//!
//! A path is `/api/BEHAVIOUR/SIZE`. A request with a body is answered with that body's size and hash, if its signature is
//! right. Any other is answered with [`content`] of that size. These behaviours change that:
//!
//! | Behaviour | Effect |
//! |---|---|
//! | `unsized` | The response has no `content-length` |
//! | `stall` | The first transfer stops halfway |
//! | `flaky` | The first request gets a 503 |
//! | `moved` | A redirect, before the body is read |
//! | `early` | A 202, before the body is read |
//! | `deaf` | A 202, and the body is never read |
//! | `held` | The body is read only after [`FileApi::release`] |
//! | `early-held` | Both `early` and `held` |
//! | `echo` | The response repeats the request's query `SIZE` times |

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forebay_platform::env;
use forebay_testkit::deployment::DESTINATION_SECRET;
use hmac::{Hmac, KeyInit, Mac};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

const BLOCK_BYTES: usize = 65_521;

/// Returns the blocks of a file, each of which starts with its offset.
pub(super) fn content(size: usize) -> impl Iterator<Item = Vec<u8>> {
    (0..size).step_by(BLOCK_BYTES).map(move |offset| {
        let mut block = format!("{offset:<13}").repeat(BLOCK_BYTES / 13 + 1).into_bytes();
        block.truncate(BLOCK_BYTES.min(size - offset));
        block
    })
}

/// Returns what the API answers to an upload of `blocks`.
pub(super) fn receipt(blocks: impl IntoIterator<Item = Vec<u8>>) -> String {
    let (mut size, mut hash) = (0, Sha256::new());
    for block in blocks {
        size += block.len();
        hash.update(block);
    }
    format!("{size} {}", STANDARD.encode(hash.finalize()))
}

#[derive(Clone)]
pub(super) struct FileApi {
    pub(super) address: SocketAddr,
    /// `METHOD BEHAVIOUR` for each request, `stalled METHOD` for each stall, and the receipt of each complete upload.
    log: Arc<Mutex<Vec<String>>>,
    released: Arc<Notify>,
}

impl FileApi {
    /// Starts a server that runs until the test's runtime shuts down.
    pub(super) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let api = Self { address: listener.local_addr()?, log: Arc::default(), released: Arc::default() };
        let server = api.clone();
        env::spawn("file api", async move {
            while let Ok((stream, _)) = listener.accept().await {
                env::spawn("file transfer", server.clone().serve(BufReader::new(stream)));
            }
        });
        Ok(api)
    }

    pub(super) fn count(&self, entry: &str) -> usize {
        self.log.lock().iter().filter(|logged| *logged == entry).count()
    }

    /// Lets one `held` request proceed.
    pub(super) fn release(&self) {
        self.released.notify_one();
    }

    async fn stall(&self, method: &str) {
        self.log.lock().push(format!("stalled {method}"));
        std::future::pending().await
    }

    async fn serve(self, mut stream: BufReader<TcpStream>) -> anyhow::Result<()> {
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 2 {}
        let headers: HashMap<&str, &str> = head.lines().filter_map(|line| line.split_once(": ")).collect();
        let [method, _, _, behaviour, size, query, ..] = Vec::from_iter(head.split([' ', '/', '?']))[..] else {
            anyhow::bail!("malformed request");
        };
        let (size, entry): (usize, _) = (size.parse()?, format!("{method} {behaviour}"));
        let is_first = self.count(&entry) == 0;
        self.log.lock().push(entry);
        let stalls = behaviour == "stall" && is_first;
        let response = |status: u16, header: &str| format!("HTTP/1.1 {status} -\r\nconnection: close\r\n{header}\r\n");
        let early = match behaviour {
            "moved" => response(307, "location: /api/plain/0\r\ncontent-length: 0\r\n"),
            "early" | "early-held" | "deaf" => response(202, "content-length: 0\r\n"),
            _ => String::new(),
        };
        stream.write_all(early.as_bytes()).await?;
        match behaviour {
            "deaf" => self.stall(method).await,
            "held" | "early-held" => self.released.notified().await,
            _ => {}
        }

        let length: usize = headers.get("content-length").map_or(Ok(0), |length| length.parse())?;
        let mut signature = Hmac::<Sha256>::new_from_slice(&STANDARD.decode(&DESTINATION_SECRET["whsec_".len()..])?)?;
        signature.update(format!("{}.{}.", headers["webhook-id"], headers["webhook-timestamp"]).as_bytes());
        let (mut hash, mut block) = (Sha256::new(), vec![0; BLOCK_BYTES]);
        for offset in (0..length).step_by(BLOCK_BYTES) {
            if stalls && offset >= length / 2 {
                self.stall(method).await;
            }
            let block = &mut block[..BLOCK_BYTES.min(length - offset)];
            stream.read_exact(block).await?;
            hash.update(&*block);
            signature.update(block);
        }
        let receipt = format!("{length} {}", STANDARD.encode(hash.finalize()));
        self.log.lock().push(receipt.clone());
        let signed = headers["webhook-signature"].strip_prefix("v1,").context("no signature")?;
        let text = |status, body: &str| response(status, &format!("content-length: {}\r\n", body.len())) + body;
        let head = match behaviour {
            "moved" | "early" => return Ok(()),
            _ if signature.verify_slice(&STANDARD.decode(signed)?).is_err() => text(422, "wrong signature"),
            "flaky" if is_first => text(503, ""),
            _ if length > 0 => text(200, &receipt),
            "echo" => return Ok(stream.write_all(text(200, &query.repeat(size)).as_bytes()).await?),
            "unsized" => response(200, ""),
            _ => response(200, &format!("content-length: {size}\r\n")),
        };
        stream.write_all(head.as_bytes()).await?;
        for (index, block) in content(size).enumerate() {
            if stalls && index * BLOCK_BYTES >= size / 2 {
                self.stall(method).await;
            }
            stream.write_all(&block).await?;
        }
        Ok(())
    }
}
