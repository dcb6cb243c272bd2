//! The files of the plugin: the manifest, and a root filesystem that contains this executable.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Map, Value};
use weave_common::paths::Paths;
use weave_common::store::{self, migration};
use weave_docker::engine::{Engine, EngineError, Plugin};
use weave_linux::dockerd_mounts;

use crate::cli::error::CommandError;

/// The plugin's manifest.
pub(super) const MANIFEST: &str = include_str!("../../../config.json");

/// The name of the executable in the root filesystem.
const PROGRAM: &str = "weave";

const PROGRAM_MODE: u32 = 0o755;

/// The fields of a manifest that Docker fills in itself, and those that only people read.
const IGNORED_FIELDS: [&str; 4] = ["dockerversion", "rootfs", "description", "documentation"];

/// Environment variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Returns the request body for `POST /plugins/create`. Docker creates the mount points itself.
pub(super) fn archive(manifest: &str, program: &[u8]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());

    for (path, mode, content) in [
        ("config.json", 0o644, manifest.as_bytes()),
        ("rootfs/weave", PROGRAM_MODE, program),
    ] {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, content)?;
    }

    archive.into_inner()
}

/// Returns the variables of a newly created plugin, as declared in the manifest.
pub(super) fn default_variables() -> Variables {
    let manifest: Value = serde_json::from_str(MANIFEST).unwrap_or_default();

    let mut variables = Variables::new();
    for entry in manifest["env"].as_array().into_iter().flatten() {
        if let Some(name) = entry["name"].as_str()
            && let Some(value) = entry["value"].as_str()
        {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    variables
}

/// Returns whether the plugin's executable is identical to `program`.
pub(super) async fn has_program(
    plugin: &Plugin,
    program: &[u8],
    engine: &Engine,
    paths: &Paths,
) -> Result<bool, EngineError> {
    let installed = self::program(plugin, engine, paths).await?;
    Ok(installed.is_some_and(|installed| installed == program))
}

/// Returns the plugin's executable, or `None` if it cannot be read.
pub(super) async fn program(
    plugin: &Plugin,
    engine: &Engine,
    paths: &Paths,
) -> Result<Option<Vec<u8>>, EngineError> {
    Ok(fs::read(rootfs(plugin, engine, paths).await?.join(PROGRAM)).ok())
}

/// Opens the executable in a plugin's root filesystem.
pub(super) fn open_program(rootfs: &Path) -> io::Result<fs::File> {
    fs::File::open(rootfs.join(PROGRAM))
}

/// Returns whether this process runs the executable in a plugin's root filesystem.
pub(super) fn is_running_from(rootfs: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    id(&rootfs.join(PROGRAM)) == id(Path::new("/proc/self/exe"))
}

/// Atomically replaces the plugin's executable. A running daemon is not affected. The previous one is
/// kept as a [migration]'s original, so that putting it back needs no free space.
///
/// Returns `false` and changes nothing if this command cannot get at the file, as when dockerd has
/// another view of its data root. The plugin must then be recreated.
///
/// # Errors
/// Fails, and leaves the executable as it is, if writing fails for any other reason.
pub(super) fn replace_program(rootfs: &Path, program: &[u8]) -> Result<bool, CommandError> {
    let path = rootfs.join(PROGRAM);
    if !path.is_file() {
        return Ok(false);
    }

    let replaced = migration::keep_original(&path)
        .and_then(|()| store::replace_with_mode(&path, program, PROGRAM_MODE));
    match replaced {
        Ok(_) => Ok(true),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            Ok(false)
        }
        Err(error) => Err(CommandError::Failed(format!(
            "cannot write {}: {error}; free some space, or check the disk",
            path.display()
        ))),
    }
}

/// Returns whether the plugin was created from the manifest of this executable, apart from its
/// wording. Recreating a plugin interrupts traffic for seconds, which no help text is worth.
pub(super) fn has_manifest(plugin: &Plugin) -> bool {
    let own = serde_json::from_str(MANIFEST).unwrap_or_default();
    normalise(&plugin.config) == normalise(&own)
}

/// Returns whether the plugin starts like this program, as all of its versions do.
pub(super) fn has_entrypoint(plugin: &Plugin) -> bool {
    let own: Value = serde_json::from_str(MANIFEST).unwrap_or_default();
    normalise(&plugin.config)["entrypoint"] == own["entrypoint"]
}

/// Removes the differences between a manifest and Docker's copy of it. That has capitalised keys,
/// and Go's zero value for every omitted field. Also removes the [`IGNORED_FIELDS`].
fn normalise(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (key, value) in fields {
                let (key, value) = (key.to_lowercase(), normalise(value));
                if !value.is_null() && !IGNORED_FIELDS.contains(&key.as_str()) {
                    kept.insert(key, value);
                }
            }
            if kept.is_empty() {
                Value::Null
            } else {
                kept.into()
            }
        }
        Value::Array(items) if items.is_empty() => Value::Null,
        Value::Array(items) => items.iter().map(normalise).collect(),
        Value::String(text) if text.is_empty() => Value::Null,
        Value::Bool(false) => Value::Null,
        other => other.clone(),
    }
}

/// Returns the directory in which Docker keeps all plugins.
pub(super) async fn directory(engine: &Engine, paths: &Paths) -> Result<PathBuf, EngineError> {
    let data_root = engine.info().await?.docker_root_dir;
    Ok(dockerd_mounts::resolve(&paths.resolve(Path::new(&data_root))).join("plugins"))
}

/// Returns the root filesystem of a plugin.
pub(super) async fn rootfs(
    plugin: &Plugin,
    engine: &Engine,
    paths: &Paths,
) -> Result<PathBuf, EngineError> {
    Ok(directory(engine, paths)
        .await?
        .join(&plugin.id)
        .join("rootfs"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_manifest_is_recognised_in_dockers_format() {
        let mut plugin = Plugin {
            config: serde_json::from_str(&MANIFEST.replace("pidhost", "PidHost")).unwrap(),
            ..Plugin::default()
        };
        plugin.config["DockerVersion"] = "28.0.0".into();
        plugin.config["IpcHost"] = false.into();
        plugin.config["Args"] = serde_json::json!({"Name": "", "Value": null});
        assert!(has_manifest(&plugin));

        plugin.config["env"][0]["description"] = "An earlier wording".into();
        assert!(has_manifest(&plugin));

        plugin.config["IpcHost"] = true.into();
        assert!(!has_manifest(&plugin));
    }

    #[test]
    fn tar_can_extract_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plugin.tar");
        fs::write(&file, archive(MANIFEST, b"#!/bin/sh\n").unwrap()).unwrap();
        let unpacked = Command::new("tar")
            .arg("-C")
            .arg(dir.path())
            .arg("-xf")
            .arg(&file)
            .output()
            .unwrap();
        assert!(unpacked.status.success(), "{unpacked:?}");
        let manifest = fs::read_to_string(dir.path().join("config.json")).unwrap();
        assert_eq!(manifest, MANIFEST);
        let list = Command::new("tar").arg("-tvf").arg(&file).output().unwrap();
        let list = String::from_utf8(list.stdout).unwrap();
        let program = list.lines().last().unwrap();
        assert!(
            program.starts_with("-rwxr-xr-x 0/0") && program.ends_with(" rootfs/weave"),
            "{list}"
        );
    }
}
