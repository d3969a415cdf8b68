//! `forebay run show --step`: prints one step of a journal, with its whole request and response.
//!
//! The host has masked what the token may not see. Bodies come from other parties, so they are indented: no line of one
//! can pass for a header or for the response.

use std::fmt::Write as _;

use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::step::StepKind;

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{format_headers_and_body, plural, print_as, sanitize, sanitize_indented};

pub(super) async fn show(client: &Client, id: WorkItemId, number: u32, host: &HostArguments) -> Result<(), CliError> {
    let query =
        Query::new(format!("/api/v1/executions/{id}")).param("journal", Some(true)).param("from_step", Some(number));
    let api::ExecutionDetail { execution, journal, .. } = client.get(query.as_str()).await?.json()?;
    if execution.journal_pruned {
        return Err(CliError::Failed(format!("the steps of {id} have been deleted after `retention.journals_days`")));
    }
    let Some(step) = journal.into_iter().flat_map(|journal| journal.steps).find(|step| step.number == number) else {
        let steps = plural(execution.step_count, "step");
        return Err(CliError::Usage(format!("execution {id} has no step {number}: it has {steps}, numbered from 0")));
    };
    let summary = execution.steps.iter().find(|summary| summary.number == number);
    let text = summary.map(super::show::format_step).unwrap_or_default() + &format_exchange(&step);
    Ok(print_as(host.json, &step, &text)?)
}

fn format_exchange(step: &api::JournalStep) -> String {
    let verb = step.method.as_deref().unwrap_or(step.kind.as_str());
    let title = format!("request: {verb} {} {}", step.target, step.path.as_deref().unwrap_or_default());
    let mut headers = step.headers.clone();
    if !step.content_type.is_empty() {
        headers.insert(0, api::HeaderValue { name: "content-type".to_owned(), value: Some(step.content_type.clone()) });
    }
    let mut text = format_part(&title, &headers, &step.body);
    if !step.attachments.is_empty() {
        let _ = writeln!(text, "  (the host inserts {} of blobs)", plural(step.attachments.len(), "range"));
    }
    if let Some(api::StepResponse { status, headers, body, blob, .. }) = &step.response {
        let title =
            if step.kind == StepKind::Request { format!("response: HTTP {status}") } else { "result:".to_owned() };
        text += &format_part(&title, headers, body);
        if let Some(blob) = blob {
            let _ = writeln!(text, "  (the body is in {}, and has {})", blob.id, plural(blob.size, "byte"));
        } else if body.data.is_empty() && body.bytes > 0 {
            text += "  (the headers and the body are hidden from this token)\n";
        }
    } else if let Some(error) = &step.error {
        let _ = writeln!(text, "\nerror: {}: {}", error.kind, sanitize_indented(&error.message, 2));
    } else if step.finished_at.is_none() {
        text += "\nno response yet\n";
    }
    text
}

fn format_part(title: &str, headers: &[api::HeaderValue], body: &api::Body) -> String {
    let mut text = format!("\n{}\n", sanitize(title.trim_end()));
    for line in format_headers_and_body(headers, body).lines().skip(1) {
        let indent = if line.is_empty() { "" } else { "  " };
        let _ = writeln!(text, "{indent}{line}");
    }
    text
}
