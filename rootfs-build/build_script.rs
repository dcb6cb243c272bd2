//! Cargo's build script: gives the binary a version that identifies its sources, and links it
//! statically.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// The paths that determine how the binary behaves.
const SOURCES: [&str; 5] = ["src", "crates", "Cargo.toml", "Cargo.lock", "config.json"];

/// The commit, which `git archive` fills in (see `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";

const COMMIT_DIGITS: usize = 8;

fn main() -> io::Result<()> {
    println!("cargo::rustc-env=WEAVE_BUILD_VERSION={}", version()?);

    // `.cargo/config.toml` sets this feature, but `cargo install --git` ignores that file.
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if !features.split(',').any(|feature| feature == "crt-static") {
        link_statically()?;
    }
    Ok(())
}

/// Returns the release and the commit. If the sources may differ from those of a commit, their
/// digest follows.
fn version() -> io::Result<String> {
    for path in SOURCES {
        println!("cargo::rerun-if-changed={path}");
    }
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"])
        && Path::new(&log).exists()
    {
        println!("cargo::rerun-if-changed={log}");
    }

    let mut build = Vec::new();
    let mut is_exact = true;
    if !ARCHIVED_COMMIT.starts_with('$') {
        build.extend(ARCHIVED_COMMIT.get(..COMMIT_DIGITS).map(str::to_owned));
    } else if let Some(commit) = git(&["rev-parse", "HEAD"]) {
        build.extend(commit.get(..COMMIT_DIGITS).map(str::to_owned));
        let changes = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat());
        is_exact = changes.is_some_and(|changes| changes.is_empty());
    }

    if build.is_empty() || !is_exact {
        let mut hasher = DefaultHasher::new();
        for path in SOURCES {
            hash_files(Path::new(path), &mut hasher)?;
        }
        build.push(format!("sources.{:08x}", hasher.finish() >> 32));
    }
    Ok(format!("{}+{}", env!("CARGO_PKG_VERSION"), build.join(".")))
}

/// Returns the output of git, or `None` if it is not installed or this is not a checkout.
fn git(args: &[&str]) -> Option<String> {
    if !Path::new(".git").exists() {
        return None;
    }

    // `make install` runs as root, often in a user's checkout.
    let options = ["-c", "safe.directory=*", "--no-optional-locks"];
    let output = Command::new("git").args(options).args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn hash_files(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if path.is_file() {
        (path, fs::read(path)?).hash(hasher);
    } else if path.is_dir() {
        let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
        entries.sort();
        for entry in entries {
            hash_files(&entry, hasher)?;
        }
    }
    Ok(())
}

/// Links the binary statically, because the plugin's root filesystem has no dynamic loader.
///
/// A build script cannot set a target feature, so rustc still asks for the shared C libraries. Linker
/// scripts with their names supply the archives instead.
fn link_statically() -> io::Result<()> {
    let dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let script = |archives: &str| format!("GROUP({archives})\n");

    fs::write(dir.join("libgcc_s.so"), script("-l:libgcc_eh.a"))?;
    fs::write(
        dir.join("libc.so"),
        script("-l:libc.a -l:libgcc_eh.a -l:libgcc.a"),
    )?;
    for name in ["dl", "m", "pthread", "rt", "util"] {
        let archive = format!("-l:lib{name}.a");
        fs::write(dir.join(format!("lib{name}.so")), script(&archive))?;
    }

    println!("cargo::rustc-link-arg-bins=-L{}", dir.display());
    println!("cargo::rustc-link-arg-bins=-static-pie");
    Ok(())
}
