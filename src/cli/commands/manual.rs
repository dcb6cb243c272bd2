//! `weave manual`: generates man pages and shell completion scripts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap_complete::{Shell, generate_to};

use crate::cli::{FAILED, OK, command};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Manual {
    /// Output directory, such as /usr/local/share
    directory: PathBuf,
}

impl Manual {
    pub(in crate::cli) fn run(&self) -> u8 {
        match write(&self.directory) {
            Ok(()) => OK,
            Err(error) => {
                let directory = self.directory.display();
                eprintln!("weave: cannot write man pages and completions to {directory}: {error}");
                FAILED
            }
        }
    }
}

/// Writes man pages and completions to their conventional locations under `share`.
fn write(share: &Path) -> io::Result<()> {
    let man = share.join("man/man1");
    fs::create_dir_all(&man)?;
    clap_mangen::generate_to(command(), &man)?;

    for (shell, directory, file) in [
        (Shell::Bash, "bash-completion/completions", "weave"),
        (Shell::Zsh, "zsh/site-functions", "_weave"),
        (Shell::Fish, "fish/vendor_completions.d", "weave.fish"),
    ] {
        let directory = share.join(directory);
        fs::create_dir_all(&directory)?;
        let written = generate_to(shell, &mut command(), "weave", &directory)?;
        fs::rename(written, directory.join(file))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_and_completions_use_the_standard_paths() {
        let share = tempfile::tempdir().unwrap();
        write(share.path()).unwrap();
        for file in [
            "man/man1/weave.1",
            "man/man1/weave-status.1",
            "bash-completion/completions/weave",
            "zsh/site-functions/_weave",
            "fish/vendor_completions.d/weave.fish",
        ] {
            let text = fs::read_to_string(share.path().join(file)).unwrap();
            assert!(text.contains("status"), "{file}");
        }

        let launch = fs::read_to_string(share.path().join("man/man1/weave-launch.1")).unwrap();
        assert!(launch.contains("MTU of container interfaces"), "{launch}");
    }
}
