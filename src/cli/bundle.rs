//! Builds the tar archive for `docker plugin create`: the manifest, and a root filesystem that
//! contains this executable.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::saved_settings::Variables;
use crate::config::Paths;
use crate::docker::engine::{Engine, EngineError, Plugin};
use crate::linux::dockerd_mounts;

/// The plugin's manifest.
const MANIFEST: &str = include_str!("../../config.json");

/// Tar block size, in bytes.
const BLOCK: usize = 512;

/// Returns the request body for `POST /plugins/create`. Docker creates the mount points itself.
pub(super) fn archive(program: &[u8]) -> Vec<u8> {
    let mut archive = Vec::with_capacity(program.len() + MANIFEST.len() + 6 * BLOCK);
    add(&mut archive, "config.json", 0o644, MANIFEST.as_bytes());
    add(&mut archive, "rootfs/weave", 0o755, program);
    // Two zero blocks mark the end of the archive.
    archive.resize(archive.len() + 2 * BLOCK, 0);
    archive
}

/// Returns the variables of a newly created plugin, as declared in the manifest.
pub(super) fn default_variables() -> Variables {
    let manifest: Value = serde_json::from_str(MANIFEST).unwrap_or_default();
    let variable = |entry: &Value| {
        let (name, value) = (entry["name"].as_str()?, entry["value"].as_str()?);
        Some((name.to_owned(), value.to_owned()))
    };
    let entries = manifest["env"].as_array().into_iter().flatten();
    entries.filter_map(variable).collect()
}

/// Appends a file owned by root, in ustar format (POSIX.1-1988).
fn add(archive: &mut Vec<u8>, name: &str, mode: u32, content: &[u8]) {
    let mut header = [0; BLOCK];
    let fields = [
        (0, name.as_bytes().to_vec()),
        (100, format!("{mode:07o}\0").into_bytes()),
        (108, b"0000000\0".to_vec()),
        (116, b"0000000\0".to_vec()),
        (124, format!("{:011o}\0", content.len()).into_bytes()),
        (136, format!("{:011o}\0", 0).into_bytes()),
        // The checksum is computed with its own field filled with spaces.
        (148, b"        ".to_vec()),
        (156, b"0".to_vec()),
        (257, b"ustar\x0000".to_vec()),
    ];
    for (at, field) in fields {
        header[at..at + field.len()].copy_from_slice(&field);
    }
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    archive.extend_from_slice(&header);
    archive.extend_from_slice(content);
    archive.resize(archive.len().next_multiple_of(BLOCK), 0);
}

/// Returns whether the plugin's executable is identical to `program`.
pub(super) async fn has_program(
    plugin: &Plugin,
    program: &[u8],
    engine: &Engine,
    paths: &Paths,
) -> Result<bool, EngineError> {
    let data_root = engine.info().await?.docker_root_dir;
    let plugins = dockerd_mounts::resolve(&paths.resolve(Path::new(&data_root))).join("plugins");
    let installed = fs::read(plugins.join(&plugin.id).join("rootfs/weave"));
    Ok(installed.is_ok_and(|installed| installed == program))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_can_extract_the_archive() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plugin.tar");
        fs::write(&file, archive(b"#!/bin/sh\n")).unwrap();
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
