//! Tells the attempts in flight that their flows have aborted them (STP-15).
//!
//! A run on any host can abort a step, so this polls the store, but only while a step is in flight.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::ids::MessageId;
use forebay_platform::env;
use forebay_store::Store;
use parking_lot::Mutex;
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The attempts of steps that a publisher has in flight.
pub(super) struct Aborts {
    store: Store,
    /// `None` while nothing polls.
    attempts: Mutex<Option<HashMap<MessageId, oneshot::Sender<()>>>>,
}

impl Aborts {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, attempts: Mutex::default() })
    }

    /// Resolves once the step that has this message is aborted.
    pub(super) async fn wait_for(self: &Arc<Self>, id: MessageId) {
        let (sender, receiver) = oneshot::channel();
        let start_polling = || {
            env::spawn("abort poll", Self::poll(Arc::downgrade(self)));
            HashMap::new()
        };
        self.attempts.lock().get_or_insert_with(start_polling).insert(id, sender);
        if receiver.await.is_err() {
            std::future::pending().await
        }
    }

    async fn poll(aborts: Weak<Self>) {
        loop {
            env::sleep(POLL_INTERVAL).await;
            let Some(aborts) = aborts.upgrade() else { return };
            let is_idle = |attempts: &mut HashMap<_, oneshot::Sender<()>>| {
                attempts.retain(|_, sender| !sender.is_closed());
                attempts.is_empty()
            };
            if aborts.attempts.lock().take_if(is_idle).is_some() {
                return;
            }
            // If the store fails, an attempt goes on until the next poll that succeeds.
            for id in aborts.store.runs().aborted_requests().await.unwrap_or_default() {
                if let Some(sender) = aborts.attempts.lock().as_mut().and_then(|attempts| attempts.remove(&id)) {
                    _ = sender.send(());
                }
            }
        }
    }
}
