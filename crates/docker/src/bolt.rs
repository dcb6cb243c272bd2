//! Reads a bbolt database while dockerd has it open (etcd-io/bbolt, `internal/common`).
//!
//! The file is a copy-on-write B+ tree, in the byte order of the host. Each transaction ends by
//! writing one of two meta pages, and leaves the pages of its predecessor intact. A copy of the file
//! is therefore consistent if no transaction has ended while it was made.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// The sizes in bytes of a page's header, of one of its elements, and of a bucket's header.
const PAGE_HEADER: usize = 16;
const ELEMENT: usize = 16;
const BUCKET_HEADER: usize = 16;

/// The size of a meta page's fields before their checksum.
const META: usize = 56;

/// The kinds of pages in a tree.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;

/// How many copies are made before giving up on a busy database.
const ATTEMPTS: usize = 10;

/// The keys of a bucket with their values, which may be further buckets.
pub(crate) type Bucket<'a> = BTreeMap<&'a [u8], &'a [u8]>;

/// A consistent copy of a database.
#[derive(Debug)]
pub(crate) struct Snapshot {
    bytes: Vec<u8>,
    meta: Meta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Meta {
    page_size: usize,
    /// The page of the outermost bucket.
    root: u64,
    transaction: u64,
}

impl Snapshot {
    /// Copies the database at `path`. Fails with `ResourceBusy` if it keeps changing.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        for _ in 0..ATTEMPTS {
            let snapshot = Self::new(std::fs::read(path)?).ok_or_else(unknown_format)?;

            let mut start = Vec::new();
            let length = 2 * snapshot.meta.page_size as u64;
            File::open(path)?.take(length).read_to_end(&mut start)?;
            if Meta::latest(&start) == Some(snapshot.meta) {
                return Ok(snapshot);
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    /// Returns `None` unless `bytes` begin like a database.
    pub(crate) fn new(bytes: Vec<u8>) -> Option<Self> {
        let meta = Meta::latest(&bytes)?;
        Some(Self { bytes, meta })
    }

    /// Returns the outermost bucket, or `None` if it is damaged.
    pub(crate) fn root(&self) -> Option<Bucket<'_>> {
        self.tree(self.page(self.meta.root)?)
    }

    /// Returns the bucket that is the `value` of a key, or `None` if it is damaged.
    pub(crate) fn bucket<'a>(&'a self, value: &'a [u8]) -> Option<Bucket<'a>> {
        match u64::from_ne_bytes(array(value, 0)?) {
            // A small bucket has its only page inside the value.
            0 => self.tree(value.get(BUCKET_HEADER..)?),
            root => self.tree(self.page(root)?),
        }
    }

    /// Returns the bytes from the start of a page on, since it can overflow into the following ones.
    fn page(&self, id: u64) -> Option<&[u8]> {
        let start = usize::try_from(id).ok()?.checked_mul(self.meta.page_size)?;
        self.bytes.get(start..)
    }

    fn tree<'a>(&'a self, root: &'a [u8]) -> Option<Bucket<'a>> {
        let mut bucket = Bucket::new();
        let mut visited = BTreeSet::new();
        let mut pages = vec![root];

        while let Some(page) = pages.pop() {
            let kind = u16::from_ne_bytes(array(page, 8)?);
            let count = u16::from_ne_bytes(array(page, 10)?);
            for index in 0..usize::from(count) {
                let element = page.get(PAGE_HEADER + index * ELEMENT..)?;
                match kind {
                    BRANCH => {
                        let child = u64::from_ne_bytes(array(element, 8)?);
                        if !visited.insert(child) {
                            return None;
                        }
                        pages.push(self.page(child)?);
                    }
                    LEAF => {
                        let mut data = element.get(size(element, 4)?..)?;
                        let key = data.split_off(..size(element, 8)?)?;
                        bucket.insert(key, data.get(..size(element, 12)?)?);
                    }
                    _ => return None,
                }
            }
        }
        Some(bucket)
    }
}

impl Meta {
    /// Returns the later of the valid meta pages. One of them may be being written.
    fn latest(file: &[u8]) -> Option<Self> {
        let page_size = size(file, PAGE_HEADER + 8)?;
        let pages = [0, page_size].into_iter();
        let valid = pages.filter_map(|start| Self::parse(file.get(start..)?));
        valid.max_by_key(|meta| meta.transaction)
    }

    fn parse(page: &[u8]) -> Option<Self> {
        let meta = page.get(PAGE_HEADER..)?;
        let is_valid = u32::from_ne_bytes(array(meta, 0)?) == MAGIC
            && u32::from_ne_bytes(array(meta, 4)?) == VERSION
            && u64::from_ne_bytes(array(meta, META)?) == fnv_1a(&meta[..META]);
        if !is_valid {
            return None;
        }

        Some(Self {
            page_size: size(meta, 8)?,
            root: u64::from_ne_bytes(array(meta, 16)?),
            transaction: u64::from_ne_bytes(array(meta, 48)?),
        })
    }
}

/// Returns the error for a database that cannot be decoded.
pub(crate) fn unknown_format() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "it is damaged or has an unknown format",
    )
}

fn array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Reads a length or an offset.
fn size(bytes: &[u8], offset: usize) -> Option<usize> {
    u32::from_ne_bytes(array(bytes, offset)?).try_into().ok()
}

fn fnv_1a(bytes: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash
}
