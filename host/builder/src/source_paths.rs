//! Keeps the directories of the build machine out of Rust packs.
//!
//! Every possible panic stores the path of its source file in the module. Cargo passes relative paths for the crates
//! inside the workspace's directory, but absolute ones for all others, and those name the user and the registry.

use std::collections::BTreeMap;
use std::path::Path;

use crate::metadata::{Metadata, Package};

/// Returns the compiler flags that shorten the paths of a crate's dependencies.
///
/// They do not depend on the crate itself, so that the packs of a workspace still share compiled dependencies.
pub(crate) fn dependency_flags(metadata: Metadata, target_directory: &Path) -> Vec<String> {
    let Metadata { workspace_root, packages } = metadata;
    // The last flag that matches a path applies, and this map puts a directory before those inside it.
    let mut names = BTreeMap::new();
    // A directory that cannot be determined gets no flag.
    names.extend(std::env::home_dir().map(|home| (home, "~".to_owned())));
    names.extend(std::path::absolute(target_directory).map(|directory| (directory, "target".to_owned())));
    for Package { name, source, manifest_path, dependencies, .. } in packages {
        let Some(directory) = manifest_path.parent() else { continue };
        match source {
            // The checkout of a Git dependency is replaced with the name of the crate.
            Some(source) if source.starts_with("git+") => names.extend([(directory.to_owned(), name)]),
            // A registry's directory is removed, which leaves paths that begin with `NAME-VERSION`.
            Some(_) => names.extend(directory.parent().map(|registry| (registry.to_owned(), String::new()))),
            // A local crate has no source. Its path dependencies outside the workspace are replaced with their names.
            None => {
                let local = dependencies.into_iter().filter_map(|dependency| Some((dependency.path?, dependency.name)));
                names.extend(local.filter(|(path, _)| !path.starts_with(&workspace_root)));
            }
        }
    }
    names.iter().map(|(directory, name)| flag(directory, name)).collect()
}

/// Returns the flag that replaces `directory` with `name`.
pub(crate) fn flag(directory: &Path, name: &str) -> String {
    format!("--remap-path-prefix={}={name}", directory.display())
}
