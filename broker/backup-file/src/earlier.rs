//! Backups that contain only what differs from an earlier one.
//!
//! Such a backup has the [`Place`] of each block that the earlier one has too, instead of the block. [`Difference`]
//! writes it, and [`Reader`](crate::Reader) puts the blocks together again.

use crate::writer::Blocks;
use crate::{BLOCK_HEAD, BLOCK_MAX, Block, Checksum, FileError, Head, RECORDS, Reader, SAME, glance};
use bytes::{Buf, BufMut, Bytes};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

/// Maximum number of earlier backups that a backup may need.
const NEEDED_MAX: usize = 100;

/// Earlier backup that a backup needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Needed {
    /// Random number of the earlier backup, see [`Head::id`].
    pub id: String,
    /// Name of its file, without the directory.
    pub name: String,
}

/// Place of a block with records in an earlier backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Position of the earlier backup in [`Head::needs`].
    file: u8,
    /// Position of the block in the file.
    at: u64,
    /// SHA-256 of the records.
    sum: Checksum,
}

impl Place {
    const LENGTH: usize = 41;

    /// Decodes a place; `None` if the bytes are none.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() != Self::LENGTH {
            return None;
        }
        let (file, at, mut sum) = (bytes.get_u8(), bytes.get_u64(), Checksum::default());
        bytes.copy_to_slice(&mut sum);
        Some(Self { file, at, sum })
    }

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.put_u8(self.file);
        out.put_u64(self.at);
        out.put_slice(&self.sum);
    }
}

fn sum(records: &[u8]) -> Checksum {
    let mut sum = Checksum::default();
    sum.copy_from_slice(digest(&SHA256, records).as_ref());
    sum
}

/// Files of the earlier backups that a backup needs, in the order of [`Head::needs`].
#[derive(Debug, Default)]
pub(crate) struct NeededFiles(Vec<(PathBuf, File)>);

impl NeededFiles {
    /// Opens the files. They are in `folder`, where they may have got another name.
    pub(crate) fn open(folder: &Path, needs: &[Needed]) -> Result<Self, FileError> {
        let is = |path: &Path, id: &str| glance(path).is_ok_and(|found| found.head.id == id);
        let find = |needed: &Needed| -> Result<(PathBuf, File), FileError> {
            // A name with a directory comes from a damaged or foreign file.
            let name = Path::new(&needed.name).file_name().unwrap_or_default();
            let path = Some(folder.join(name)).filter(|path| is(path, &needed.id));
            let other = || fs::read_dir(folder).ok()?.flatten().map(|it| it.path()).find(|it| is(it, &needed.id));
            let missing = || FileError::Missing { name: needed.name.clone(), folder: folder.to_owned() };
            let path = path.or_else(other).ok_or_else(missing)?;
            let file = File::open(&path)?;
            Ok((path, file))
        };
        needs.iter().map(find).collect::<Result<_, _>>().map(Self)
    }

    /// Reads a block, and checks that it still has the same records.
    pub(crate) fn read(&mut self, place: &Place) -> Result<Bytes, FileError> {
        let Some((path, file)) = self.0.get_mut(usize::from(place.file)) else {
            return Err(FileError::damaged(place.at, "it needs an earlier backup that it does not name"));
        };
        let changed = || FileError::Changed { path: path.clone(), at: place.at };
        let mut head = [0; BLOCK_HEAD];
        file.seek(SeekFrom::Start(place.at))?;
        file.read_exact(&mut head).map_err(|_| changed())?;
        let (kind, length) = (head[0], (&head[1..]).get_u32());
        if kind != RECORDS || length as usize > BLOCK_MAX {
            return Err(changed());
        }
        let mut records = Vec::new();
        file.take(length.into()).read_to_end(&mut records)?;
        if sum(&records) == place.sum { Ok(records.into()) } else { Err(changed()) }
    }
}

/// Blocks of an earlier backup.
#[derive(Debug)]
pub struct Earlier {
    needs: Vec<Needed>,
    places: HashMap<Checksum, Place>,
}

impl Earlier {
    /// Reads an earlier backup, and checks it. Passes the number of bytes that are read to `progress`.
    ///
    /// # Errors
    /// When the file is no complete and undamaged backup, or needs too many others itself.
    pub fn read(path: &Path, mut progress: impl FnMut(u64)) -> Result<Self, FileError> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let (mut reader, mut needs, mut places) = (Reader::open(path)?, Vec::new(), HashMap::new());
        while let Some(block) = reader.read()? {
            match block {
                Block::Head(head) => {
                    needs.push(Needed { id: head.id, name: name.clone() });
                    needs.extend(head.needs);
                    if needs.len() > NEEDED_MAX {
                        return Err(FileError::ManyNeeded(NEEDED_MAX));
                    }
                }
                Block::Records(records) => {
                    let place = match reader.origin() {
                        // The earlier backup comes first in the new list.
                        Some(place) => Place { file: place.file + 1, ..place },
                        None => {
                            let at = reader.position() - (BLOCK_HEAD + records.len()) as u64;
                            Place { file: 0, at, sum: sum(&records) }
                        }
                    };
                    places.insert(place.sum, place);
                }
                Block::Same(_) | Block::Totals(_) => {}
            }
            progress(reader.position());
        }
        Ok(Self { needs, places })
    }
}

/// Writes a backup to `W` without the blocks that an earlier one has.
#[derive(Debug)]
pub struct Difference<W> {
    earlier: Earlier,
    blocks: Blocks<W>,
}

impl<W: Write> Difference<W> {
    /// Begins a backup.
    pub fn begin(out: W, earlier: Earlier) -> Self {
        Self { earlier, blocks: Blocks::new(out) }
    }

    /// Adds the next block of the whole backup. The last one completes the backup.
    ///
    /// # Errors
    /// When the block can't be written.
    pub fn add(&mut self, block: &Block) -> io::Result<()> {
        let mut copy = vec![0; BLOCK_HEAD];
        match block {
            Block::Head(head) => {
                let head = Head { needs: self.earlier.needs.clone(), ..head.clone() };
                self.blocks.begin(&head)
            }
            Block::Records(records) => {
                let kind = if let Some(place) = self.earlier.places.get(&sum(records)) {
                    place.encode_to(&mut copy);
                    SAME
                } else {
                    copy.extend_from_slice(records);
                    RECORDS
                };
                self.blocks.put(kind, &mut copy).map(drop)
            }
            Block::Same(_) => Err(io::Error::other("the backup of a node is not whole")),
            Block::Totals(totals) => self.blocks.end(totals),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_test::{message, read_all};
    use crate::{Record, SettingKind, Totals, Writer};
    use base_types::{Message, TenantId, TopicName};

    /// Returns the retained messages of the given topics.
    fn retained(topics: impl Iterator<Item = u32>) -> Vec<Record> {
        let topic = |number| TopicName::new(format!("site/{number}/state")).unwrap();
        let one = |number| Record::Retained {
            tenant: TenantId::default(),
            message: Box::new(Message { topic: topic(number), ..message("on", true) }),
        };
        topics.map(one).collect()
    }

    /// Returns the whole backup that a node would send.
    fn whole(id: &str, records: &[Record]) -> Vec<u8> {
        let mut out = Vec::new();
        let is_extended = matches!(records.first(), Some(Record::Setting { .. }));
        let mut writer = Writer::begin(&mut out, &Head { id: id.to_owned(), is_extended, ..Head::default() }).unwrap();
        records.iter().for_each(|record| writer.add(record).unwrap());
        writer.finish().unwrap();
        out
    }

    /// Writes a backup that contains only what differs from `earlier`, and returns its length.
    fn write_since(path: &Path, earlier: &Path, id: &str, records: &[Record]) -> Result<usize, FileError> {
        let (mut out, whole) = (Vec::new(), whole(id, records));
        let mut difference = Difference::begin(&mut out, Earlier::read(earlier, |_| {})?);
        let mut reader = Reader::new(&whole[..]);
        while let Some(block) = reader.read()? {
            difference.add(&block)?;
        }
        fs::write(path, &out)?;
        Ok(out.len())
    }

    fn read(path: &Path) -> Result<(Head, Vec<Record>, Totals), FileError> {
        read_all(Reader::open(path)?)
    }

    #[test]
    fn a_backup_with_only_the_difference_gives_all_records_and_stays_small() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let monday = retained(0..30_000);
        let tuesday = retained((100..20_000).chain([70_000]).chain(20_000..30_000));
        let wednesday = retained((100..20_000).chain(20_000..31_000));
        let all = whole("1", &monday).len();
        fs::write(path("monday"), whole("1", &monday)).unwrap();
        let two = write_since(&path("tuesday"), &path("monday"), "2", &tuesday).unwrap();
        let three = write_since(&path("wednesday"), &path("tuesday"), "3", &wednesday).unwrap();
        assert!(two < all / 2 && three < all / 2, "{all}, {two}, {three} bytes");
        // The names of the files may change, but not their directory.
        fs::rename(path("monday"), path("mon")).unwrap();
        for (name, records) in [("mon", monday), ("tuesday", tuesday), ("wednesday", wednesday)] {
            let (head, found, totals) = read(&path(name)).unwrap();
            assert!(found == records && totals.retained == records.len() as u64, "{name}");
            assert_eq!(head.needs.len(), ["mon", "tuesday", "wednesday"].iter().position(|it| *it == name).unwrap());
        }
    }

    #[test]
    fn only_an_extended_backup_has_format_2_also_if_it_is_incremental() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("monday"), whole("1", &[])).unwrap();
        assert!(whole("1", &[]).starts_with(b"hermod backup 1\n"));
        let kinds = [SettingKind::Deletion, SettingKind::Bridge, SettingKind::Acl, SettingKind::Balancer];
        let settings = kinds.map(|kind| Record::Setting { kind, key: "k".into(), value: "1".into() });
        write_since(&path("tuesday"), &path("monday"), "2", &settings).unwrap();
        assert!(fs::read(path("tuesday")).unwrap().starts_with(b"hermod backup 2\n"));
        let (_, found, totals) = read(&path("tuesday")).unwrap();
        assert_eq!(found, settings);
        assert_eq!(totals, Totals { bridges: 1, acls: 1, balancers: 1, ..Totals::default() });
    }

    #[test]
    fn a_missing_or_changed_earlier_backup_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let records = retained(0..10_000);
        fs::write(path("monday"), whole("1", &records)).unwrap();
        write_since(&path("tuesday"), &path("monday"), "2", &records).unwrap();
        let mut bytes = fs::read(path("monday")).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path("monday"), bytes).unwrap();
        let error = read(&path("tuesday")).unwrap_err().to_string();
        assert!(error.contains("monday, which is damaged"), "{error}");
        assert!(write_since(&path("x"), &path("monday"), "3", &records).is_err());
        // Another backup with the same name is no replacement.
        fs::write(path("monday"), whole("7", &records)).unwrap();
        let error = read(&path("tuesday")).unwrap_err().to_string();
        assert!(error.contains("needs the earlier backup monday, which is not in"), "{error}");
    }
}
