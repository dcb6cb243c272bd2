//! The plugin's log file, which the supervisor writes and `weave logs` reads.
//!
//! A full file is renamed to `NAME.1`, replacing the previous one. Files are only ever appended to,
//! so a reader that holds one open misses nothing.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Size in bytes at which the file is rotated: about 7,000 lines. The files are in `/run`, and so
/// in memory. dockerd's log has the complete output.
const MAX_SIZE: u64 = 1 << 20;

/// Appends to the log and rotates it.
#[derive(Debug)]
pub(crate) struct LogWriter {
    path: PathBuf,
    file: File,
}

impl LogWriter {
    /// Opens the log at `path`, keeping its contents.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        Ok(Self {
            path: path.to_owned(),
            file: File::options().append(true).create(true).open(path)?,
        })
    }

    /// Appends a line with a timestamp. Adds the newline if a crash has cut it off.
    pub(crate) fn append(&mut self, line: &[u8]) -> io::Result<()> {
        if self.file.metadata()?.len() >= MAX_SIZE {
            if_exists(fs::rename(&self.path, rotated(&self.path)))?;
            *self = Self::open(&self.path)?;
        }

        let time = format!("{} ", humantime::format_rfc3339_millis(SystemTime::now()));
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        self.file
            .write_all(&[time.as_bytes(), line, b"\n"].concat())
    }
}

/// Reads the log incrementally, across rotation and removal.
#[derive(Debug)]
pub(crate) struct LogReader {
    path: PathBuf,
    /// The newest file that has been read, positioned at the first unread byte.
    last: Option<File>,
}

impl LogReader {
    /// Creates a reader that starts at the oldest line. The log need not exist yet.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, last: None }
    }

    /// Returns whether [`Self::read`] has found a log.
    pub(crate) fn exists(&self) -> bool {
        self.last.is_some()
    }

    /// Returns everything that has been logged since the previous call.
    pub(crate) fn read(&mut self) -> io::Result<String> {
        // Open the current file first: if it is rotated meanwhile, it is found twice, not missed.
        let current = if_exists(File::open(&self.path))?;
        let previous = if_exists(File::open(rotated(&self.path)))?;
        let mut files: Vec<File> = previous.into_iter().chain(current).collect();
        files.dedup_by(|one, other| is_same(one, other));

        // Resume with the handle from the previous call, which has the position. It works even if
        // its file has been deleted since, in which case all the others are newer.
        if let Some(last) = self.last.take() {
            if let Some(index) = files.iter().position(|file| is_same(file, &last)) {
                files.drain(..=index);
            }
            files.insert(0, last);
        }

        let mut bytes = Vec::new();
        for file in &mut files {
            file.read_to_end(&mut bytes)?;
        }
        self.last = files.pop();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Returns the last `count` lines of `text`.
pub(crate) fn tail(text: &str, count: usize) -> &str {
    let lines = text.split_inclusive('\n').rev().take(count);
    let length: usize = lines.map(str::len).sum();
    &text[text.len() - length..]
}

fn rotated(path: &Path) -> PathBuf {
    path.with_added_extension("1")
}

fn is_same(one: &File, other: &File) -> bool {
    let (Ok(one), Ok(other)) = (one.metadata(), other.metadata()) else {
        return false;
    };
    one.dev() == other.dev() && one.ino() == other.ino()
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Length of a test line, of which ten fit into one file.
    const WIDTH: usize = MAX_SIZE as usize / 10;

    fn append(path: &Path, number: usize) {
        let line = format!("{number} {}", "x".repeat(WIDTH));
        // Reopen the log, as a restart of the plugin does.
        LogWriter::open(path)
            .unwrap()
            .append(line.as_bytes())
            .unwrap();
    }

    fn read(reader: &mut LogReader) -> Vec<usize> {
        let number = |line: &str| {
            let mut fields = line.split(' ');
            humantime::parse_rfc3339(fields.next().unwrap()).unwrap();
            fields.next().unwrap().parse().unwrap()
        };
        reader.read().unwrap().lines().map(number).collect()
    }

    #[test]
    fn the_log_is_bounded_and_keeps_a_full_file_of_history() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/log");
        for number in 0..35 {
            append(&path, number);
            let oldest = (number / 10).saturating_sub(1) * 10;
            let all = read(&mut LogReader::new(path.clone()));
            assert_eq!(all, Vec::from_iter(oldest..=number));
        }
    }

    #[test]
    fn a_reader_follows_rotation_and_removal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("weave/log");
        let mut reader = LogReader::new(path.clone());
        assert!(read(&mut reader).is_empty() && !reader.exists());
        // No rotation, one rotation, nothing new, and two rotations between reads.
        for batch in [0..3, 3..5, 5..12, 12..12, 12..35] {
            batch.clone().for_each(|number| append(&path, number));
            assert_eq!(read(&mut reader), Vec::from_iter(batch));
        }
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
        assert!(read(&mut reader).is_empty());
        append(&path, 35);
        assert_eq!(read(&mut reader), [35]);
    }

    #[test]
    fn tail_counts_lines_from_the_end() {
        for (count, expected) in [(0, ""), (1, "b\n"), (2, "a\nb\n"), (3, "a\nb\n")] {
            assert_eq!(tail("a\nb\n", count), expected);
        }
    }
}
