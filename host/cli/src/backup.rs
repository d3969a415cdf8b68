//! `forebay backup` and `forebay restore`, which open the embedded SQLite store directly.
//!
//! A restore loses everything since the backup. The store records that loss as a [`Rewind`](forebay_api::Rewind), which
//! hosts report until an operator acknowledges it. Without a file, `restore` only records that other tools have
//! restored the database. Blobs are files outside the database, and are copied along with it.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use forebay_platform::env::Env;
use forebay_server::DERIVED_DIRECTORIES;
use forebay_store::{AfterRestore, Backup, CopyProgress, Restored};
use serde_json::json;

use super::exit::CliError;
use super::output::print_as;
use super::rewind::format_rewinds;
use super::store::StoreArguments;

pub(super) const BACKUP_HELP: &str = "\
Writes a consistent snapshot to a new file and verifies it. The host can keep running. Blobs in the data \
directory are copied to the directory FILE.blobs. The configuration and the secrets directory are not included: \
back them up separately, above all `credentials.key`.

Examples:
  forebay backup --data /var/lib/forebay /backup/monday.sqlite";

pub(super) const RESTORE_HELP: &str = "\
The host must be stopped. The backup and its blobs are verified against their checksums first, and the old store is \
kept in a subdirectory. Secrets are not touched. \
The backup's unfinished runs and messages are held, and its API tokens are refused, until you have reviewed \
them and run `forebay rewind --release --resume-tokens`. New work goes on. The interval that is lost is reported until \
you acknowledge it with `forebay rewind`.

If you restore a database server or a disk with other tools, run this without a file, before any host starts.

Examples:
  forebay restore --data /var/lib/forebay /backup/monday.sqlite
  forebay restore --config /etc/forebay.toml";

/// Arguments for `forebay restore`.
#[derive(Debug, Args)]
pub(super) struct RestoreArguments {
    /// Backup file; omit it if other tools have restored the database
    file: Option<PathBuf>,
    /// Hold new work too: accept webhooks, but run and send nothing until `forebay rewind --release`
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    store: StoreArguments,
}

/// Arguments for `forebay backup`.
#[derive(Debug, Args)]
#[command(mut_arg("database_url", |argument| argument.hide(true)))]
pub(super) struct Arguments {
    /// Backup file
    file: PathBuf,
    #[command(flatten)]
    store: StoreArguments,
}

pub(super) async fn backup(Arguments { file, store }: Arguments) -> Result<(), CliError> {
    if file == Path::new("-") || file.to_string_lossy().ends_with('/') || file.is_dir() {
        return Err(CliError::Usage("pass the name of a new file, not `-` or a directory".to_owned()));
    }
    if let Some(directory) = file.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        require_directory(directory, "create it, or correct the path")?;
    }
    let Backup { bytes, missing_blobs } =
        forebay_store::backup(embedded(&store)?, &file, Env::system().now(), report).await?;
    if missing_blobs > 0 {
        eprintln!(
            "warning: the backup lacks {missing_blobs} of the store's blobs, which are not in the data directory. If \
             `objects.location` is set, back them up from there. Otherwise they are lost, unless they expired during \
             the backup: make another one to find out."
        );
    }
    let blobs = Some(forebay_store::backup_blobs_path(&file)).filter(|path| path.exists());
    let file = file.to_string_lossy();
    let blobs = blobs.as_deref().map(Path::to_string_lossy);
    let with_blobs = blobs.as_ref().map(|blobs| format!(" and {blobs}")).unwrap_or_default();
    let text = format!("wrote {file} ({bytes} bytes){with_blobs}; back up the secrets directory separately\n");
    Ok(print_as(
        store.json,
        &json!({ "file": file, "bytes": bytes, "blobs": blobs, "missing_blobs": missing_blobs }),
        &text,
    )?)
}

pub(super) async fn restore(RestoreArguments { file, hold, store }: RestoreArguments) -> Result<(), CliError> {
    let after = if hold { AfterRestore::Hold } else { AfterRestore::Continue };
    let env = Env::system();
    let Some(file) = file else {
        let rewinds = forebay_store::record_restore(&store.data, store.database_url()?.as_ref(), after, &env).await?;
        let text = format!("recorded the restore; start the hosts\n{}", format_rewinds(&rewinds));
        return Ok(print_as(store.json, &json!({ "rewinds": rewinds }), &text)?);
    };
    let data = embedded(&store)?;
    // Otherwise a mistyped path would get a new store, and the host would go on with its old one.
    require_directory(data, "correct --data, or on a new machine create it, with the host's user as its owner")?;
    // The derived directories contain the host's indexes of pending messages, which are valid only for the old
    // database.
    let (Restored { replaced, missing_blobs }, rewinds) =
        forebay_store::restore(&file, data, &DERIVED_DIRECTORIES, after, &env, report).await?;
    if missing_blobs > 0 {
        eprintln!(
            "warning: neither {blobs} nor the data directory has {missing_blobs} of the backup's blobs. If \
             `objects.location` is set, the host goes on using them there. Otherwise put {blobs} back and restore \
             again, or cancel the runs that wait for them.",
            blobs = forebay_store::backup_blobs_path(&file).display()
        );
    }
    let replaced = replaced.as_deref().map(Path::to_string_lossy);
    let mut text = format!(
        "restored {} into {}; start the host with the original secrets directory\n",
        file.display(),
        data.display()
    );
    if let Some(replaced) = &replaced {
        let _ = writeln!(text, "the old store is in {replaced}; delete it when you no longer need it");
    }
    text.push_str(&format_rewinds(&rewinds));
    let result = json!({ "replaced": replaced, "missing_blobs": missing_blobs, "rewinds": rewinds });
    Ok(print_as(store.json, &result, &text)?)
}

/// Returns the data directory, unless the host keeps its store elsewhere.
fn embedded(store: &StoreArguments) -> Result<&Path, CliError> {
    if store.database_url()?.is_some() {
        let message = "the store is on a database server: use its own tools, such as pg_dump or mysqldump, and after a \
                       restore run `forebay restore` without a file";
        return Err(CliError::Usage(message.to_owned()));
    }
    Ok(&store.data)
}

fn require_directory(path: &Path, remedy: &str) -> Result<(), CliError> {
    // Any other error, such as a lack of permission, is reported by the operation that meets it.
    if path.is_file() || path.try_exists().is_ok_and(|exists| !exists) {
        return Err(CliError::Usage(format!("{} is not a directory: {remedy}", path.display())));
    }
    Ok(())
}

fn report(progress: CopyProgress) {
    match progress {
        CopyProgress::Copied(bytes) => eprintln!("copied {} MiB so far", bytes >> 20),
        CopyProgress::Verifying => eprintln!("verifying the copy"),
    }
}
