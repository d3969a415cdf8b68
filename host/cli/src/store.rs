//! Arguments of the commands that open the store themselves instead of calling a host.

use std::path::PathBuf;

use clap::Args;
use forebay_store::DatabaseUrl;

/// Location of the store, and the output format.
#[derive(Debug, Args)]
pub(super) struct StoreArguments {
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = super::serve::DEFAULT_DATA_DIR)]
    pub(super) data: PathBuf,
    /// URL of a shared database to use instead of the data directory
    #[arg(long, value_name = "URL", env = "FOREBAY_DATABASE_URL", hide_env_values = true)]
    pub(super) database_url: Option<DatabaseUrl>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}
