//! Reads a bbolt database while dockerd has it open (etcd-io/bbolt, `internal/common`).
//!
//! The file is a copy-on-write B+ tree, in the byte order of the host. Each transaction ends by
//! writing one of two meta pages, and leaves the pages of its predecessor intact. What has been read is
//! therefore consistent if no transaction has ended meanwhile.
//!
//! The file never shrinks, and old Engines let it grow to gigabytes, so only pages in use are read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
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

/// How many attempts are made before giving up on a busy database.
const ATTEMPTS: usize = 10;

/// The largest page that is read, with those that it overflows into. Swarm's objects have at most 4 MiB.
const MAX_PAGE: usize = 64 << 20;

/// The keys of a bucket with their values, which may be further buckets.
pub(crate) type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// A database as one transaction has left it.
#[derive(Debug)]
pub(crate) struct Snapshot<'a> {
    file: &'a File,
    meta: Meta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Meta {
    page_size: usize,
    /// The page of the outermost bucket.
    root: u64,
    transaction: u64,
}

/// Decodes the database at `path`. `decode` returns `None` if that is damaged.
///
/// # Errors
/// Fails with `ResourceBusy` if the database keeps changing.
pub(crate) fn read<T>(path: &Path, decode: impl Fn(&Snapshot<'_>) -> Option<T>) -> io::Result<T> {
    let file = File::open(path)?;
    for _ in 0..ATTEMPTS {
        let meta = Meta::latest(&file).ok_or_else(unknown_format)?;
        let decoded = decode(&Snapshot { file: &file, meta });
        if Meta::latest(&file) == Some(meta) {
            return decoded.ok_or_else(unknown_format);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

impl Snapshot<'_> {
    /// Returns the outermost bucket, or `None` if it is damaged.
    pub(crate) fn root(&self) -> Option<Bucket> {
        self.tree(self.page(self.meta.root)?)
    }

    /// Returns the bucket that is the `value` of a key, or `None` if it is damaged.
    pub(crate) fn bucket(&self, value: &[u8]) -> Option<Bucket> {
        match u64::from_ne_bytes(array(value, 0)?) {
            // A small bucket has its only page inside the value.
            0 => self.tree(value.get(BUCKET_HEADER..)?.to_vec()),
            root => self.tree(self.page(root)?),
        }
    }

    /// Reads a page, and those that it overflows into.
    fn page(&self, id: u64) -> Option<Vec<u8>> {
        let start = id.checked_mul(self.meta.page_size as u64)?;
        let overflow = size(&read_at(self.file, start, PAGE_HEADER)?, 12)?;
        let length = overflow.checked_add(1)?.checked_mul(self.meta.page_size)?;
        read_at(self.file, start, length)
    }

    fn tree(&self, root: Vec<u8>) -> Option<Bucket> {
        let mut bucket = Bucket::new();
        let mut visited = BTreeSet::new();
        let mut pages = vec![root];

        while let Some(page) = pages.pop() {
            let kind = u16::from_ne_bytes(array(&page, 8)?);
            let count = u16::from_ne_bytes(array(&page, 10)?);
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
                        bucket.insert(key.to_vec(), data.get(..size(element, 12)?)?.to_vec());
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
    fn latest(file: &File) -> Option<Self> {
        let read = |start| read_at(file, start, PAGE_HEADER + META + size_of::<u64>());
        let first = read(0)?;
        let second = read(size(&first, PAGE_HEADER + 8)? as u64);

        let pages = [first].into_iter().chain(second);
        let valid = pages.filter_map(|page| Self::parse(&page));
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
fn unknown_format() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "it is damaged or has an unknown format",
    )
}

fn read_at(file: &File, start: u64, length: usize) -> Option<Vec<u8>> {
    if length > MAX_PAGE {
        return None;
    }
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, start).ok()?;
    Some(bytes)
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
