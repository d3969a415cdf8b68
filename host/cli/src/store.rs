//! Arguments of the commands that open the store themselves instead of calling a host.

use std::path::PathBuf;

use clap::Args;
use forebay_server::{Sources, shared_database};
use forebay_store::DatabaseUrl;

use super::exit::CliError;

/// Location of the store, and the output format.
#[derive(Debug, Args)]
pub(super) struct StoreArguments {
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = super::serve::DEFAULT_DATA_DIR)]
    pub(super) data: PathBuf,
    /// URL of a shared database to use instead of the data directory
    #[arg(long, value_name = "URL", env = "FOREBAY_DATABASE_URL", hide_env_values = true)]
    database_url: Option<DatabaseUrl>,
    /// Configuration file from which to read `database.url`
    #[arg(long, value_name = "FILE", env = "FOREBAY_CONFIG")]
    pub(super) config: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl StoreArguments {
    /// Returns the URL of the shared database, or `None` if the store is in the data directory.
    pub(super) fn database_url(&self) -> Result<Option<DatabaseUrl>, CliError> {
        let (None, Some(file)) = (&self.database_url, &self.config) else { return Ok(self.database_url.clone()) };
        let config = super::serve::load_config(Sources { file: Some(file), ..Sources::from_environment() })?;
        shared_database(&config).map_err(|error| CliError::Usage(error.to_string()))
    }
}
