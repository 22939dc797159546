//! Reader and writer for one bucket of a BoltDB file, in which Weave Net 2 keeps its state (wire.md
//! 10.3). All numbers are little-endian.
//!
//! Each page is read at most once and the number of items is limited, so that a damaged file cannot
//! cause an endless loop.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of items in a bucket; Weave Net uses fewer than ten.
const MAX_ITEMS: usize = 1 << 16;
// Lengths, in bytes.
const PAGE_HEADER: usize = 16;
const ELEMENT: usize = 16;
const BUCKET_HEADER: usize = 16;
// Page types.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREELIST: u16 = 16;
/// Flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;
const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
/// Number of bytes of the meta record that its checksum covers.
const CHECKSUMMED_LEN: usize = 56;
/// Possible page sizes, in bytes.
const PAGE_SIZES: [usize; 5] = [4096, 8192, 16384, 32768, 65536];

/// The file cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BoltError {
    /// Neither meta page is valid.
    #[error("it is not a BoltDB file")]
    NotBolt,
    /// A page reference is out of range or circular, or the page has the wrong type.
    #[error("page {0} is damaged")]
    Page(u64),
    #[error("it has no bucket of that name")]
    NoBucket,
    /// More than [`MAX_ITEMS`].
    #[error("it has too many items")]
    TooMany,
}

/// Returns the keys and values of the top-level bucket `name`, without nested buckets.
pub(crate) fn bucket<'a>(
    file: &'a [u8],
    name: &[u8],
) -> Result<BTreeMap<&'a [u8], &'a [u8]>, BoltError> {
    let Meta {
        page_size, root, ..
    } = newest_meta(file).ok_or(BoltError::NotBolt)?;
    let mut reader = PageReader {
        file,
        page_size,
        seen: BTreeSet::new(),
        items: Vec::new(),
    };
    reader.walk(root)?;

    let items = std::mem::take(&mut reader.items);
    let found = items
        .into_iter()
        .find(|item| item.key == name && item.is_bucket);
    let value = found.ok_or(BoltError::NoBucket)?.value;

    match u64_at(value, 0) {
        // Root page 0 means that the bucket is stored inline, directly after its header.
        Some(0) => {
            let page = value.get(BUCKET_HEADER..).ok_or(BoltError::NoBucket)?;
            reader.page(0, page)?;
        }
        Some(root) => reader.walk(root)?,
        None => return Err(BoltError::NoBucket),
    }

    let plain = reader.items.into_iter().filter(|item| !item.is_bucket);
    Ok(plain.map(|item| (item.key, item.value)).collect())
}

/// Returns a file with one bucket. Its pages are the two meta pages, an empty free list, the root,
/// and one leaf that is as long as the items need.
pub(crate) fn write(name: &[u8], items: &BTreeMap<&[u8], Vec<u8>>) -> Vec<u8> {
    let [free_list, root, bucket] = [2, 3, 4];
    let header = [bucket, 0].map(u64::to_le_bytes).concat();
    let pages = [
        write_page(free_list, FREELIST, 0, &[]),
        write_leaf(root, IS_BUCKET, &[(name, header)].into()),
        write_leaf(bucket, 0, items),
    ];
    let pages = pages.concat();
    let end = free_list + (pages.len() / PAGE_SIZES[0]) as u64;

    [
        write_meta(0, root, free_list, end),
        write_meta(1, root, free_list, end),
        pages,
    ]
    .concat()
}

/// Returns a meta page. `end` is the number of pages in the file.
fn write_meta(id: u64, root: u64, free_list: u64, end: u64) -> Vec<u8> {
    let mut record = [MAGIC, VERSION, PAGE_SIZES[0] as u32, 0]
        .map(u32::to_le_bytes)
        .concat();
    record.extend([root, 0, free_list, end, id].map(u64::to_le_bytes).concat());
    record.extend(fnv1a(&record).to_le_bytes());

    write_page(id, META, 0, &record)
}

fn write_leaf(id: u64, flags: u32, items: &BTreeMap<&[u8], Vec<u8>>) -> Vec<u8> {
    let mut elements = Vec::new();
    let mut data = Vec::new();
    for (key, value) in items {
        let position = items.len() * ELEMENT - elements.len() + data.len();
        let element = [flags, position as u32, key.len() as u32, value.len() as u32];
        elements.extend(element.map(u32::to_le_bytes).concat());
        data.extend([*key, value].concat());
    }

    write_page(id, LEAF, items.len() as u16, &[elements, data].concat())
}

fn write_page(id: u64, kind: u16, count: u16, content: &[u8]) -> Vec<u8> {
    let pages = (PAGE_HEADER + content.len()).div_ceil(PAGE_SIZES[0]);
    let middle = [kind, count].map(u16::to_le_bytes).concat();
    let overflow = pages as u32 - 1;

    let mut page = [
        &id.to_le_bytes()[..],
        &middle,
        &overflow.to_le_bytes(),
        content,
    ]
    .concat();
    page.resize(pages * PAGE_SIZES[0], 0);
    page
}

struct LeafItem<'a> {
    key: &'a [u8],
    value: &'a [u8],
    is_bucket: bool,
}

struct PageReader<'a> {
    file: &'a [u8],
    page_size: usize,
    seen: BTreeSet<u64>,
    items: Vec<LeafItem<'a>>,
}

impl<'a> PageReader<'a> {
    /// Collects the items of the leaves below page `root`.
    fn walk(&mut self, root: u64) -> Result<(), BoltError> {
        let mut todo = vec![root];
        while let Some(id) = todo.pop() {
            let damaged = BoltError::Page(id);
            if !self.seen.insert(id) {
                return Err(damaged);
            }

            let from_here = self
                .byte_len(id)
                .and_then(|start| self.file.get(start..))
                .ok_or(damaged)?;
            if u64_at(from_here, 0) != Some(id) {
                return Err(damaged);
            }

            // A page with large values overflows into the following pages. Its header says how
            // many.
            let size = u32_at(from_here, 12).and_then(|more| self.byte_len(u64::from(more) + 1));
            let page = size.and_then(|size| from_here.get(..size)).ok_or(damaged)?;
            todo.extend(self.page(id, page)?);
        }

        Ok(())
    }

    /// Returns the length of a number of pages, in bytes.
    fn byte_len(&self, pages: u64) -> Option<usize> {
        usize::try_from(pages).ok()?.checked_mul(self.page_size)
    }

    /// Collects the items of a leaf page, or returns the children of a branch page.
    fn page(&mut self, id: u64, page: &'a [u8]) -> Result<Vec<u64>, BoltError> {
        let damaged = BoltError::Page(id);
        let (flags, count) = u16_at(page, 8).zip(u16_at(page, 10)).ok_or(damaged)?;

        let mut children = Vec::new();
        for index in 0..usize::from(count) {
            let element = page.get(PAGE_HEADER + index * ELEMENT..).ok_or(damaged)?;
            match flags {
                BRANCH => children.push(u64_at(element, 8).ok_or(damaged)?),
                LEAF if self.items.len() < MAX_ITEMS => {
                    self.items.push(item(element).ok_or(damaged)?)
                }
                LEAF => return Err(BoltError::TooMany),
                _ => return Err(damaged),
            }
        }

        Ok(children)
    }
}

/// Parses a leaf element. Positions count from the start of the element.
fn item(element: &[u8]) -> Option<LeafItem<'_>> {
    let key = usize_at(element, 4)?;
    let size = usize_at(element, 8)?;
    let value = key.checked_add(size)?;

    Some(LeafItem {
        key: element.get(key..value)?,
        value: element.get(value..value.checked_add(usize_at(element, 12)?)?)?,
        is_bucket: u32_at(element, 0)? & IS_BUCKET != 0,
    })
}

/// The fields of a meta page that are needed to read the file.
struct Meta {
    page_size: usize,
    root: u64,
    transaction: u64,
}

/// Returns the valid meta page with the highest transaction number. The meta pages are the first
/// two pages of the file, so each possible page size is tried.
fn newest_meta(file: &[u8]) -> Option<Meta> {
    PAGE_SIZES
        .iter()
        .flat_map(|size| [(*size, 0), (*size, *size)])
        .filter_map(|(size, start)| meta(file.get(start..)?, size))
        .max_by_key(|meta| meta.transaction)
}

/// Parses a meta page. Returns `None` if it is invalid, or declares another page size.
fn meta(page: &[u8], page_size: usize) -> Option<Meta> {
    let record = page.get(PAGE_HEADER..)?;
    let is_valid = u16_at(page, 8)? == META
        && u32_at(record, 0)? == MAGIC
        && u32_at(record, 4)? == VERSION
        && usize_at(record, 8)? == page_size
        && u64_at(record, CHECKSUMMED_LEN)? == fnv1a(record.get(..CHECKSUMMED_LEN)?);

    is_valid.then_some(Meta {
        page_size,
        root: u64_at(record, 16)?,
        transaction: u64_at(record, 48)?,
    })
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    array(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array(bytes, at).map(u32::from_le_bytes)
}

/// Reads a 32-bit length or position.
fn usize_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32_at(bytes, at)?).ok()
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array(bytes, at).map(u64::from_le_bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &[u8] = include_bytes!("testdata/weavedata.db");

    fn size(bytes: &[u8]) -> [u8; 4] {
        u32::try_from(bytes.len()).unwrap().to_le_bytes()
    }

    /// Builds a page with a header, elements, and their data.
    fn page(id: u64, flags: u16, elements: &[(u32, &[u8], Vec<u8>)]) -> Vec<u8> {
        let mut page = id.to_le_bytes().to_vec();
        page.extend(flags.to_le_bytes());
        page.extend(u16::try_from(elements.len()).unwrap().to_le_bytes());
        page.extend(0u32.to_le_bytes());

        let mut data: Vec<u8> = Vec::new();
        for (index, (first, key, value)) in elements.iter().enumerate() {
            let position = u32::try_from((elements.len() - index) * ELEMENT + data.len()).unwrap();
            match flags {
                // A branch element has the key's position and size, followed by the child's page
                // number.
                BRANCH => page.extend([position.to_le_bytes(), size(key)].concat()),
                _ => page.extend(
                    [
                        first.to_le_bytes(),
                        position.to_le_bytes(),
                        size(key),
                        size(value),
                    ]
                    .concat(),
                ),
            }
            if flags == BRANCH {
                page.extend(value);
                data.extend(*key);
            } else {
                data.extend(*key);
                data.extend(value);
            }
        }

        page.extend(data);
        page
    }

    fn meta_page(id: u64, page_size: u32, root: u64, transaction: u64) -> Vec<u8> {
        let mut record = Vec::new();
        for n in [MAGIC, VERSION, page_size, 0] {
            record.extend(n.to_le_bytes());
        }
        for n in [root, 0, 0, 9, transaction] {
            record.extend(n.to_le_bytes());
        }
        record.extend(fnv1a(&record).to_le_bytes());

        let mut page = page(id, META, &[]);
        page.extend(record);
        page
    }

    fn file(page_size: usize, pages: Vec<Vec<u8>>) -> Vec<u8> {
        let padded = pages.into_iter().flat_map(|mut page| {
            page.resize(page.len().next_multiple_of(page_size), 0);
            page
        });
        padded.collect()
    }

    fn bucket_at(root: u64) -> Vec<u8> {
        [root.to_le_bytes(), [0; 8]].concat()
    }

    #[test]
    fn reads_a_file_of_weave_net() {
        let items = bucket(FILE, b"top").unwrap();
        let keys: Vec<_> = items
            .keys()
            .map(|key| String::from_utf8_lossy(key))
            .collect();

        assert_eq!(
            keys,
            [
                "directPeers",
                "flag:peer-reclaim",
                "ownedAddresses",
                "peername",
                "ring",
                "version"
            ]
        );
        assert_eq!(items[b"version".as_slice()], [1, 0]);
        assert_eq!(
            items[b"peername".as_slice()],
            [9, 6, 0, 0xfa, 0x7a, 0, 0, 0, 0, 1]
        );
        assert_eq!(bucket(FILE, b"other"), Err(BoltError::NoBucket));
    }

    #[test]
    fn reads_branches_and_large_pages_from_the_newest_valid_meta() {
        let long = vec![7; 9000];
        let mut large = page(5, LEAF, &[(0, b"c", long.clone())]);
        large[12..16].copy_from_slice(&1u32.to_le_bytes());
        let size = 8192;
        let pages = vec![
            meta_page(0, 8192, 3, 8),
            // Newer, but invalid: a bit of it is flipped below, which breaks its checksum.
            [meta_page(1, 8192, 99, 9), vec![]].concat(),
            page(2, LEAF, &[(IS_BUCKET, b"top", bucket_at(3))]),
            page(
                3,
                LEAF,
                &[(0, b"top", vec![]), (IS_BUCKET, b"top", bucket_at(4))],
            ),
            page(
                4,
                BRANCH,
                &[
                    (0, b"a", 7u64.to_le_bytes().to_vec()),
                    (0, b"c", 5u64.to_le_bytes().to_vec()),
                ],
            ),
            large,
            page(
                7,
                LEAF,
                &[
                    (0, b"a", vec![1]),
                    (IS_BUCKET, b"inner", bucket_at(0)),
                    (0, b"b", vec![]),
                ],
            ),
        ];

        let mut bytes = file(size, pages);
        bytes[size + PAGE_HEADER + 20] ^= 1;

        let items = bucket(&bytes, b"top").unwrap();
        let wanted: BTreeMap<&[u8], &[u8]> = [
            (&b"a"[..], &[1][..]),
            (&b"b"[..], &[][..]),
            (&b"c"[..], &long[..]),
        ]
        .into();

        assert_eq!(items, wanted);
    }

    /// Returns a file whose bucket `top` has this root page.
    fn with(page_3: Vec<u8>) -> Vec<u8> {
        let top = page(2, LEAF, &[(IS_BUCKET, b"top", bucket_at(3))]);

        file(
            4096,
            vec![
                meta_page(0, 4096, 2, 1),
                meta_page(1, 4096, 2, 2),
                top,
                page_3,
            ],
        )
    }

    /// Returns a branch page whose only child is the page `id`.
    fn to(id: u64) -> Vec<u8> {
        page(3, BRANCH, &[(0, b"a", id.to_le_bytes().to_vec())])
    }

    #[test]
    fn circular_and_invalid_pages_are_errors() {
        assert_eq!(bucket(&with(to(3)), b"top"), Err(BoltError::Page(3)));
        assert_eq!(bucket(&with(to(2)), b"top"), Err(BoltError::Page(2)));
        assert_eq!(bucket(&with(to(77)), b"top"), Err(BoltError::Page(77)));
        assert_eq!(
            bucket(&with(to(u64::MAX)), b"top"),
            Err(BoltError::Page(u64::MAX))
        );
        assert_eq!(
            bucket(&with(page(3, 16, &[(0, b"", vec![])])), b"top"),
            Err(BoltError::Page(3))
        );

        assert_eq!(bucket(b"somebody's notes", b"top"), Err(BoltError::NotBolt));
        assert_eq!(bucket(&[], b"top"), Err(BoltError::NotBolt));
    }

    proptest! {
            #[test]
            fn damaged_files_cause_no_panic(changes in prop::collection::vec((0..24_576usize, any::<u8>()), 1..20), end in 0..FILE.len()) {
                let mut bytes = FILE.to_vec();
                for (at, byte) in changes { bytes[at] = byte; }
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = bucket(&bytes, b"top");
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = bucket(&bytes[..end], b"top");
            }
        }
}
