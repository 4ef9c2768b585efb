//! Keeps a week of events and statistics of all nodes on the disk of this node.
//!
//! Each node writes two journals: one for the frequent events about clients, and one for all others and the statistics.
//! It also copies the journals of the other nodes, so that it can tell what has happened in the cluster when a node is
//! gone.
//!
//! A journal consists of *segments*: text files with one JSON value in each line. The name of a segment is the time at
//! which it began. A node begins a new segment after each start, and when the last one is full. Copies are the same
//! byte for byte. So the end of a copy, which is a segment and a length, tells what the copy lacks.
//!
//! The node never waits for its journals, and does not sync them to the disk. If the disk is full, a journal has a gap.

use management::model::{JournalEnd, JournalPart};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::warn;

/// Time for which entries are kept.
pub const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum length of a segment in bytes, and of the part of a journal that another node gets at once.
const SEGMENT_MAX: u64 = 1 << 20;
const PART_MAX: usize = 256 << 10;
/// Maximum time that a segment covers, in milliseconds. It is deleted as a whole.
const SEGMENT_SPAN: u64 = 12 * 3_600_000;
/// Ending of a compressed segment.
const PACKED: &str = "lz4";

/// Kind of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Events about connections, lost messages and denied requests.
    Clients,
    /// All other events, and the statistics.
    Node,
}

impl Kind {
    const ALL: [Self; 2] = [Self::Clients, Self::Node];

    fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Node => "node",
        }
    }

    /// Returns the maximum size of all journals of this kind on the disk, in bytes.
    fn bytes_max(self) -> u64 {
        match self {
            Self::Clients => 70 << 20,
            Self::Node => 20 << 20,
        }
    }
}

/// A segment of a journal.
#[derive(Clone, Copy, Debug)]
struct Segment {
    /// Length of the text in bytes.
    length: u64,
    /// Size of the file in bytes.
    on_disk: u64,
    is_packed: bool,
}

/// Segments of a journal by the time at which they began, in milliseconds since 1970.
type Segments = BTreeMap<u64, Segment>;

/// Journals of all nodes, by name: the id of the node and the kind of the journal, such as `8cfeb0d54d88d69f-clients`.
#[derive(Debug)]
pub struct Journals {
    directory: PathBuf,
    /// Id of this node.
    me: String,
    /// Maximum size on the disk in bytes, for each kind of journal.
    bytes_max: fn(Kind) -> u64,
    /// Locked while a file is written, so that its length here is always right.
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    journals: BTreeMap<String, Segments>,
    /// Segments to which this process writes its own entries, by the name of their journal.
    open: BTreeMap<String, u64>,
    /// Whether the last write failed, so that the next failure needs no log message.
    has_failed: bool,
}

fn name_of(node: &str, kind: Kind) -> String {
    format!("{node}-{}", kind.name())
}

/// Returns the node and the kind of a journal. Returns `None` if `name` is not the name of a journal: it may come from
/// another node, and becomes the name of a folder.
fn parse_name(name: &str) -> Option<(&str, Kind)> {
    let (node, kind) = name.split_once('-')?;
    let is_id = node.len() == 16 && node.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then_some((node, Kind::ALL.into_iter().find(|it| it.name() == kind)?))
}

impl Journals {
    /// Opens the journals in a folder, which may be missing. Journals that can't be read count as empty.
    pub fn open(directory: PathBuf, me: String) -> Self {
        let mut journals = BTreeMap::new();
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if parse_name(&name).is_some() {
                journals.insert(name, segments(&entry.path()));
            }
        }
        Self { directory, me, bytes_max: Kind::bytes_max, known: Mutex::new(Known { journals, ..Known::default() }) }
    }

    fn path(&self, name: &str, began: u64, is_packed: bool) -> PathBuf {
        self.directory.join(name).join(format!("{began}.{}", if is_packed { PACKED } else { "jsonl" }))
    }

    /// Adds lines to a journal of this node. Each line must end with a line break. `now` is in milliseconds since 1970.
    pub fn append(&self, kind: Kind, lines: &str, now: u64) {
        if lines.is_empty() {
            return;
        }
        let name = name_of(&self.me, kind);
        let mut known = self.known.lock();
        let segments = known.journals.get(&name);
        let last =
            segments.and_then(|segments| segments.last_key_value()).map(|(began, segment)| (*began, segment.length));
        let open = known.open.get(&name).copied();
        let is_full = |(began, length)| length >= SEGMENT_MAX || now.saturating_sub(began) >= SEGMENT_SPAN;
        let began = match last.filter(|last| open == Some(last.0) && !is_full(*last)) {
            Some((began, _)) => began,
            // The clock may have been set back since the last segment.
            None => now.max(last.map_or(0, |(began, _)| began + 1)),
        };
        known.open.insert(name.clone(), began);
        self.write(&mut known, &name, began, lines);
    }

    /// Adds text to a segment. After an error, this process begins a new segment, because the text may be incomplete.
    fn write(&self, known: &mut Known, name: &str, began: u64, text: &str) {
        let path = self.path(name, began, false);
        let written = fs::create_dir_all(self.directory.join(name))
            .and_then(|()| OpenOptions::new().append(true).create(true).open(&path))
            .and_then(|mut file| file.write_all(text.as_bytes()));
        let length = path.metadata().map_or(0, |file| file.len());
        if length > 0 {
            let segments = known.journals.entry(name.to_owned()).or_default();
            let known = segments.insert(began, Segment { length, on_disk: length, is_packed: false });
            if known.is_none() {
                self.pack(name, segments, began);
            }
        }
        if let Err(error) = &written {
            known.open.remove(name);
            if !known.has_failed {
                warn!(
                    %error, path = %path.display(),
                    "events and statistics can't be written to {}, so the history of this node has a gap: {error}",
                    path.display()
                );
            }
        }
        known.has_failed = written.is_err();
    }

    /// Compresses the segments before the one that began last.
    fn pack(&self, name: &str, segments: &mut Segments, last: u64) {
        for (began, segment) in segments.range_mut(..last).filter(|(_, segment)| !segment.is_packed) {
            let (plain, packed) = (self.path(name, *began, false), self.path(name, *began, true));
            let done = fs::read(&plain).and_then(|text| {
                let bytes = lz4_flex::block::compress_prepend_size(&text);
                let new = packed.with_extension("new");
                fs::write(&new, &bytes)?;
                fs::rename(&new, &packed)?;
                fs::remove_file(&plain)?;
                Ok(Segment { length: text.len() as u64, on_disk: bytes.len() as u64, is_packed: true })
            });
            // An uncompressed segment can be read as well.
            *segment = done.unwrap_or(*segment);
        }
    }

    /// Returns the end of each journal, also of the copies.
    pub fn ends(&self) -> BTreeMap<String, JournalEnd> {
        let end = |(name, segments): (&String, &Segments)| {
            let (began, segment) = segments.last_key_value()?;
            Some((name.clone(), JournalEnd { segment: *began, length: segment.length }))
        };
        self.known.lock().journals.iter().filter_map(end).collect()
    }

    /// Returns the next part of each journal that another node lacks. `ends` has the ends of that node's journals.
    pub fn missing(&self, ends: &BTreeMap<String, JournalEnd>) -> Vec<JournalPart> {
        let journals = self.known.lock().journals.clone();
        let mut room = PART_MAX;
        let mut parts = Vec::new();
        for (name, segments) in journals {
            let end = ends.get(&name).copied().unwrap_or_default();
            for (began, segment) in segments.range(end.segment..) {
                let from = if *began == end.segment { end.length } else { 0 };
                if room == 0 || segment.length <= from {
                    continue;
                }
                let text = match self.read_from(&name, *began, *segment, from, room) {
                    Ok(text) => text,
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => String::new(),
                    Err(_) => break,
                };
                // After a power failure or on a full disk, the last line of a segment is incomplete or damaged. Then
                // the next segment follows.
                if !text.is_empty() {
                    room = room.saturating_sub(text.len());
                    parts.push(JournalPart { journal: name, segment: *began, from, text });
                    break;
                }
            }
        }
        parts
    }

    /// Reads whole lines from a segment, at most `max` bytes, but at least one line.
    fn read_from(&self, name: &str, began: u64, segment: Segment, from: u64, max: usize) -> io::Result<String> {
        let bytes = if segment.is_packed {
            let all = self.read(name, began, segment)?;
            all.get(usize::try_from(from).unwrap_or(usize::MAX)..).unwrap_or_default().to_vec()
        } else {
            let mut file = File::open(self.path(name, began, false))?;
            file.seek(SeekFrom::Start(from))?;
            let mut bytes = Vec::new();
            file.take(SEGMENT_MAX).read_to_end(&mut bytes)?;
            bytes
        };
        let is_end = |byte: &u8| *byte == b'\n';
        let fits = bytes.iter().take(max).rposition(is_end).or_else(|| bytes.iter().position(is_end));
        let lines = bytes[..fits.map_or(0, |end| end + 1)].to_vec();
        String::from_utf8(lines).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Reads the text of a whole segment.
    fn read(&self, name: &str, began: u64, segment: Segment) -> io::Result<Vec<u8>> {
        let bytes = fs::read(self.path(name, began, segment.is_packed))?;
        if !segment.is_packed {
            return Ok(bytes);
        }
        lz4_flex::block::decompress_size_prepended(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Adds the part of another node's journal to the copy on this node. Returns whether it was the next part.
    pub fn copy(&self, part: &JournalPart) -> bool {
        let is_other = parse_name(&part.journal).is_some_and(|(node, _)| node != self.me);
        let mut known = self.known.lock();
        let segments = known.journals.get(&part.journal);
        let end = segments.and_then(|segments| segments.last_key_value());
        let is_next = match end {
            Some((began, segment)) if *began == part.segment => segment.length == part.from,
            Some((began, _)) => *began < part.segment && part.from == 0,
            None => part.from == 0,
        };
        if !is_other || !is_next || !part.text.ends_with('\n') {
            return false;
        }
        self.write(&mut known, &part.journal, part.segment, &part.text);
        !known.has_failed
    }

    /// Returns the ids of all nodes that have a journal.
    pub fn nodes(&self) -> Vec<String> {
        let known = self.known.lock();
        let mut nodes: Vec<String> =
            known.journals.keys().filter_map(|name| Some(parse_name(name)?.0.to_owned())).collect();
        nodes.dedup();
        nodes
    }

    /// Passes the lines of a node's journal to `visit`, the newest first, until it returns `false`. Leaves out segments
    /// without lines between the times `since` and `before`, in milliseconds since 1970.
    pub fn visit(&self, node: &str, kind: Kind, since: u64, before: u64, mut visit: impl FnMut(&str) -> bool) {
        let name = name_of(node, kind);
        let segments = self.known.lock().journals.get(&name).cloned().unwrap_or_default();
        for (began, segment) in segments.range(..before).rev() {
            let text = self.read(&name, *began, *segment).unwrap_or_default();
            let lines = text.rsplit(|byte| *byte == b'\n').filter_map(|line| std::str::from_utf8(line).ok());
            if !lines.filter(|line| !line.is_empty()).all(&mut visit) || *began < since {
                return;
            }
        }
    }

    /// Deletes segments that are too old, and the oldest ones if the journals take too much space on the disk.
    pub fn tidy(&self, now: u64) {
        let mut known = self.known.lock();
        let oldest = now.saturating_sub(u64::try_from(KEPT_FOR.as_millis()).unwrap_or(u64::MAX));
        for kind in Kind::ALL {
            loop {
                let of_kind = known.journals.iter().filter(|(name, _)| parse_name(name).is_some_and(|it| it.1 == kind));
                let segments = of_kind.flat_map(|(name, segments)| segments.iter().map(move |it| (it.0, it.1, name)));
                let size: u64 = segments.clone().map(|(_, segment, _)| segment.on_disk).sum();
                let Some((began, segment, name)) = segments.min_by_key(|(began, ..)| **began) else { break };
                if size <= (self.bytes_max)(kind) && began + SEGMENT_SPAN >= oldest {
                    break;
                }
                let (name, began, path) = (name.clone(), *began, self.path(name, *began, segment.is_packed));
                let _ = fs::remove_file(path);
                let is_empty = known.journals.get_mut(&name).is_some_and(|segments| {
                    segments.remove(&began);
                    segments.is_empty()
                });
                if is_empty {
                    known.journals.remove(&name);
                    let _ = fs::remove_dir(self.directory.join(&name));
                }
            }
        }
    }
}

/// Finds the segments of a journal in its folder.
fn segments(folder: &Path) -> Segments {
    let mut found = Segments::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let began = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        let (Some(began), Ok(file)) = (began, entry.metadata()) else { continue };
        let is_packed = path.extension().is_some_and(|ending| ending == PACKED);
        let is_plain = path.extension().is_some_and(|ending| ending == "jsonl");
        let length = if is_packed { packed_length(&path) } else { is_plain.then_some(file.len()) };
        let Some(length) = length else { continue };
        // A crash while a segment was being compressed leaves both files.
        if found.get(&began).is_none_or(|known: &Segment| known.is_packed) {
            found.insert(began, Segment { length, on_disk: file.len(), is_packed });
        }
    }
    found
}

/// Reads the length of a compressed segment's text, with which the file begins.
fn packed_length(path: &Path) -> Option<u64> {
    let mut length = [0; 4];
    File::open(path).and_then(|mut file| file.read_exact(&mut length)).ok()?;
    Some(u64::from(u32::from_le_bytes(length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const WEEK: u64 = 7 * 24 * HOUR;

    fn id(node: u64) -> String {
        format!("{node:016x}")
    }

    fn open(folder: &Path, node: u64) -> Journals {
        Journals::open(folder.join(node.to_string()), id(node))
    }

    fn lines(journals: &Journals, node: u64, since: u64) -> Vec<String> {
        let mut lines = Vec::new();
        journals.visit(&id(node), Kind::Clients, since, u64::MAX, |line| {
            lines.push(line.to_owned());
            true
        });
        lines
    }

    /// Copies everything that `to` lacks from `from`.
    fn copy_all(from: &Journals, to: &Journals) {
        loop {
            let parts = from.missing(&to.ends());
            if parts.is_empty() {
                return;
            }
            assert!(parts.iter().all(|part| to.copy(part)));
        }
    }

    #[test]
    fn a_journal_survives_restarts_and_its_copies_are_equal() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two, three) = (open(folder.path(), 1), open(folder.path(), 2), open(folder.path(), 3));
        let long = "x".repeat(10_000);
        for at in 0..300 {
            one.append(Kind::Clients, &format!("{at} {long}\n"), 1000 + at);
        }
        copy_all(&one, &two);
        drop(one);
        let one = open(folder.path(), 1);
        one.append(Kind::Clients, "last\n", 5);
        copy_all(&one, &two);
        // The third node gets the journal of the first one from the second one.
        drop(one);
        copy_all(&two, &three);
        for journals in [&two, &three, &open(folder.path(), 1)] {
            let lines = lines(journals, 1, 0);
            assert_eq!((lines.len(), lines[0].as_str()), (301, "last"));
            assert!(lines[300].starts_with("0 x"));
            assert_eq!(journals.nodes(), [id(1)]);
        }
    }

    #[test]
    fn a_copy_goes_on_after_an_incomplete_line() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (open(folder.path(), 1), open(folder.path(), 2));
        one.append(Kind::Clients, "before\n", 1);
        copy_all(&one, &two);
        drop(one);
        for (at, damaged) in [(2, b"incompl".as_slice()), (3, b"no text: \xff\n")] {
            let last = open(folder.path(), 1).path(&name_of(&id(1), Kind::Clients), at - 1, false);
            OpenOptions::new().append(true).open(last).unwrap().write_all(damaged).unwrap();
            let one = open(folder.path(), 1);
            one.append(Kind::Clients, &format!("after {at}\n"), at);
            copy_all(&one, &two);
        }
        assert_eq!(lines(&two, 1, 0), ["after 3", "after 2", "before"]);
    }

    #[test]
    fn old_segments_are_deleted_and_the_size_is_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let journals = Journals { bytes_max: |_| 5 << 20, ..open(folder.path(), 1) };
        (0..20).for_each(|day| journals.append(Kind::Clients, &format!("{day}\n"), day * 24 * HOUR));
        journals.tidy(19 * 24 * HOUR);
        let kept = lines(&journals, 1, 0);
        assert_eq!((kept.first().unwrap().as_str(), kept.last().unwrap().as_str()), ("19", "12"));
        assert_eq!(lines(&journals, 1, 18 * 24 * HOUR), ["19", "18", "17"]);
        // Random text can't be compressed.
        let mut state = 1_u64;
        let mut text = String::new();
        while text.len() < SEGMENT_MAX as usize {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            text.push(char::from(b'!' + (state >> 33) as u8 % 90));
        }
        text.push('\n');
        (0..9).for_each(|at| journals.append(Kind::Clients, &text, 2 * WEEK + 19 * 24 * HOUR + at));
        journals.tidy(3 * WEEK);
        let size = |entry: io::Result<fs::DirEntry>| entry.unwrap().metadata().unwrap().len();
        let size: u64 =
            fs::read_dir(folder.path().join("1").join(name_of(&id(1), Kind::Clients))).unwrap().map(size).sum();
        assert!(size > 4 << 20 && size <= 5 << 20, "{size}");
    }

    #[test]
    fn a_node_accepts_only_the_next_part_of_another_nodes_journal() {
        let folder = tempfile::tempdir().unwrap();
        let journals = open(folder.path(), 1);
        let part = |journal: &str, segment, from, text: &str| JournalPart {
            journal: journal.into(),
            segment,
            from,
            text: text.into(),
        };
        let name = name_of(&id(2), Kind::Node);
        assert!(journals.copy(&part(&name, 5, 0, "a\n")));
        for wrong in [
            part(&name, 5, 0, "a\n"),
            part(&name, 5, 3, "b\n"),
            part(&name, 4, 0, "b\n"),
            part(&name, 6, 1, "b\n"),
            part(&name, 5, 2, "b"),
            part(&name_of(&id(1), Kind::Node), 5, 0, "b\n"),
            part("../../etc-node", 5, 0, "b\n"),
        ] {
            assert!(!journals.copy(&wrong), "{wrong:?}");
        }
        assert!(journals.copy(&part(&name, 5, 2, "b\n")) && journals.copy(&part(&name, 6, 0, "c\n")));
    }

    #[test]
    fn a_disk_that_accepts_nothing_leaves_a_gap() {
        let folder = tempfile::tempdir().unwrap();
        let journals = open(folder.path(), 1);
        // A file stands where the folder should be.
        fs::write(folder.path().join("1"), "").unwrap();
        journals.append(Kind::Clients, "lost\n", 1);
        fs::remove_file(folder.path().join("1")).unwrap();
        journals.append(Kind::Clients, "kept\n", 2);
        assert_eq!(lines(&journals, 1, 0), ["kept"]);
    }
}
