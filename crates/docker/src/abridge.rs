//! Omits enormous values from Docker's descriptions of containers, while they are being read.
//!
//! Docker does not limit the labels, the command or the environment that an image gives to its
//! containers. Without this, one such container would make every list of containers unreadable.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use weave_common::labels::{MAX_LABEL_BYTES, OVERSIZED};

/// The number of enclosing objects and arrays of the values that are limited. These are the fields
/// of a list's entries, of a container's or an image's `Config`, and of an event's `Actor`.
const LIMITED_DEPTH: usize = 2;

/// Copies a JSON document, and replaces each limited value that exceeds [`MAX_LABEL_BYTES`].
///
/// Labels are replaced with the label [`OVERSIZED`], and any other value with `null`. The document
/// is not validated.
#[derive(Debug, Default)]
pub(crate) struct Abridger {
    output: Vec<u8>,
    /// `None` while the document is too short to have a value that must be replaced.
    scanner: Option<Scanner>,
}

/// The position in a document.
#[derive(Debug, Default)]
struct Scanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// The offset in the output at which the current limited value begins.
    value_start: Option<usize>,
    is_omitting: bool,
}

/// Reads a JSON file without its enormous values.
///
/// # Errors
/// Fails if the file cannot be read, or is not UTF-8.
pub fn read_file(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut abridger = Abridger::default();
    let mut buffer = [0; 16 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return String::from_utf8(abridger.finish()).map_err(io::Error::other),
            length => abridger.push(&buffer[..length]),
        }
    }
}

impl Abridger {
    /// Appends the next part of the document.
    pub(crate) fn push(&mut self, data: &[u8]) {
        if let Some(scanner) = &mut self.scanner {
            scanner.copy(data, &mut self.output);
            return;
        }

        self.output.extend_from_slice(data);
        if self.output.len() > MAX_LABEL_BYTES {
            let unscanned = std::mem::take(&mut self.output);
            let scanner = self.scanner.insert(Scanner::default());
            scanner.copy(&unscanned, &mut self.output);
        }
    }

    /// Returns the size of the abridged document so far, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.output.len()
    }

    /// Returns the abridged document.
    pub(crate) fn finish(self) -> Vec<u8> {
        self.output
    }
}

impl Scanner {
    fn copy(&mut self, data: &[u8], output: &mut Vec<u8>) {
        for &byte in data {
            self.advance(byte, output.len());
            if self.is_omitting {
                continue;
            }
            output.push(byte);

            if let Some(start) = self.value_start
                && output.len() - start > MAX_LABEL_BYTES
            {
                output.truncate(start);
                if output.ends_with(br#""Labels":"#) {
                    output.extend(format!(r#"{{"{OVERSIZED}":""}}"#).as_bytes());
                } else {
                    output.extend(b"null");
                }
                self.is_omitting = true;
            }
        }
    }

    /// Moves past `byte`, which goes to `offset` in the output.
    fn advance(&mut self, byte: u8, offset: usize) {
        if self.is_in_string {
            self.is_in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return;
        }

        if self.depth == LIMITED_DEPTH {
            match byte {
                b':' => self.value_start = Some(offset + 1),
                b',' | b'}' => (self.value_start, self.is_omitting) = (None, false),
                _ => {}
            }
        }
        match byte {
            b'"' => self.is_in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn abridge(document: &Value) -> Value {
        let mut abridger = Abridger::default();
        for chunk in document.to_string().as_bytes().chunks(4099) {
            abridger.push(chunk);
            assert!(abridger.len() < 2 * MAX_LABEL_BYTES);
        }
        serde_json::from_slice(&abridger.finish()).unwrap()
    }

    #[test]
    fn only_the_enormous_values_are_replaced() {
        let enormous = r#"\"},:["#.repeat(MAX_LABEL_BYTES / 7);
        let ordinary = json!({"Id": "a\\", "Labels": {"k": "\"}"}, "Ports": [{"n": 1}, {}]});
        let list = json!([
            ordinary,
            {"Command": enormous, "Id": "b", "Labels": {"small": "1", "large": enormous}},
            ordinary,
        ]);

        let abridged = json!({"Command": null, "Id": "b", "Labels": {OVERSIZED: ""}});
        assert_eq!(abridge(&list), json!([ordinary, abridged, ordinary]));
    }

    #[test]
    fn a_long_list_of_ordinary_containers_is_unchanged() {
        let container = json!({"Labels": {"k": "v".repeat(MAX_LABEL_BYTES / 2)}});
        let list = json!([container, container, container]);
        assert_eq!(abridge(&list), list);
    }
}
