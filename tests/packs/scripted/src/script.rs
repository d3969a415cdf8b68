//! The syntax of a script. The crate's documentation describes what its operations do.

use std::collections::BTreeMap;

use forebay_sdk::Blob;
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
pub(crate) struct Script {
    pub(crate) blob: Option<Blob>,
    pub(crate) ops: Vec<Op>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Op {
    Seq(Vec<Op>),
    Join(Vec<Branch>),
    Race(Vec<Branch>),
    Pool {
        width: usize,
        calls: Vec<Branch>,
    },
    Repeat {
        times: usize,
        width: Option<usize>,
        op: Value,
    },
    Try {
        ops: Vec<Op>,
        #[serde(default)]
        catch: Vec<Op>,
        #[serde(default)]
        recover: bool,
    },
    Timeout {
        ms: u64,
        ops: Vec<Op>,
    },
    Compensate(Vec<Op>),
    Call(Call),
    Sleep(u64),
    SleepUntil(i64),
    Wait {
        name: String,
        key: String,
        timeout_ms: Option<u64>,
        header: Option<String>,
    },
    Callback,
    WaitCallback {
        timeout_ms: Option<u64>,
        header: Option<String>,
    },
    Signal {
        name: String,
        key: String,
        #[serde(default)]
        body: Value,
    },
    Start(Child),
    Child(Child),
    Continue(Child),
    GetRecords(Vec<String>),
    ListRecords {
        #[serde(default)]
        prefix: String,
        after: Option<String>,
        limit: Option<u32>,
    },
    WriteRecords(Vec<Write>),
    GetTenantRecord(String),
    PutTenantRecord(String, Value),
    Round {
        prefix: String,
        ops: Vec<Op>,
    },
    DeletePrefix(String),
    Fill {
        prefix: String,
        count: usize,
        value: Value,
    },
    Respond(Answer),
    Connection,
    Events,
    Now,
    ReadBlob(Range),
    HashBlob(Range),
    BlobId,
    SecureBytes(usize),
    Result(Value),
    ReturnResults,
    Forever(Call),
    /// Makes the calls in turn until it has made `steps`, or one does not return 200. Appends `/INDEX/ok` to each
    /// path, and keeps the number of calls that returned 200.
    Loop {
        steps: usize,
        calls: Vec<Call>,
    },
    GetState,
    SetState(String),
    /// Adds one to the number in the state.
    Increment,
    DeleteState,
    SetTimer {
        name: String,
        ms: u64,
        ops: Value,
    },
    CancelTimer(String),
    /// Sends the results so far to this destination.
    Emit(String),
    /// Logs this line at level `Info`.
    Log(String),
    Tag(String),
    Progress(Value),
    /// Emits this name and value. The value `{callback}` stands for the latest callback URL.
    Feed(String, Value),
    /// Fails permanently unless the `value` setting is this.
    RejectUnless(String),
    /// Fails until this attempt.
    RetryUntil(u32),
    /// Computes without end, and so keeps its lease, until this attempt.
    SpinUntil(u32),
    /// Computes for this many rounds, of which a core manages about a billion per second.
    Compute(u64),
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum Branch {
    Call(Call),
    Op(Op),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Child {
    pub(crate) flow: Option<String>,
    pub(crate) ops: Option<Value>,
    pub(crate) source_key: Option<String>,
    pub(crate) connection: Option<String>,
    pub(crate) collect: Option<Batch>,
    pub(crate) when_running: Option<String>,
}

impl Child {
    pub(crate) fn flow(&self) -> &str {
        self.flow.as_deref().unwrap_or("child")
    }
}

#[derive(Deserialize)]
pub(crate) struct Batch {
    pub(crate) max_wait_ms: u64,
    pub(crate) max_events: u32,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Write {
    pub(crate) key: String,
    pub(crate) value: Option<Value>,
    pub(crate) if_unchanged: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Answer {
    pub(crate) status: Option<u16>,
    pub(crate) headers: BTreeMap<String, String>,
    /// May contain `{last}`.
    pub(crate) body: String,
    pub(crate) detached: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Call {
    pub(crate) to: Option<String>,
    pub(crate) connection: Option<String>,
    pub(crate) method: Option<String>,
    /// May contain `{attempt}`, `{random}`, `{now}`, `{state}`, `{setting}`, and `{last}`: the previous result after its
    /// first word.
    pub(crate) path: String,
    /// Like `path`.
    pub(crate) url: Option<String>,
    pub(crate) headers: BTreeMap<String, String>,
    /// May contain `{setting}`, and `{callback}`: the latest callback URL.
    pub(crate) body: Option<String>,
    pub(crate) blob: Option<Range>,
    pub(crate) multipart: Vec<Part>,
    pub(crate) report_uncertain: bool,
    pub(crate) timeout_ms: Option<u64>,
    pub(crate) attempts: Option<u32>,
    pub(crate) retry_time_ms: Option<u64>,
    pub(crate) allow: Vec<u16>,
    pub(crate) manual_redirect: bool,
    pub(crate) store: bool,
    /// The route that the request subscribes, and where its response has the secret.
    pub(crate) registers: Option<String>,
    pub(crate) pointer: Option<String>,
    pub(crate) show: Option<Show>,
    /// Responses that contain this text are retried after `retry_ms`.
    pub(crate) retry_on: Option<String>,
    pub(crate) retry_ms: u64,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Range {
    pub(crate) offset: u64,
    pub(crate) length: Option<u64>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) file_name: Option<String>,
    pub(crate) text: String,
    pub(crate) blob: Option<Range>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Show {
    Text,
    RedirectedTo,
    Header(String),
}
