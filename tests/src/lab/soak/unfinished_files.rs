//! Rewrites a listener's users and rules in place, slowly and without a change. No node may apply half a file (P8).

use super::denied_wills::{LISTENERS, USERS, reset_listeners, write_files};
use super::site::{Site, TIMEOUT};
use super::tenants::PASSWORD;
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// Rules whose first half allows everything.
const RULES: &str = "pattern readwrite #\npattern deny secret\n";
/// Time between two lines. Together, the lines take longer than two checks of a node.
const PAUSE: Duration = Duration::from_millis(20);
const LINES: usize = 130;

pub(super) fn rewrite(site: &mut Site<'_>) -> io::Result<()> {
    let ((listener, port), directory) = (LISTENERS[1], site.cluster.directory().to_owned());
    let ports: Vec<_> = site.members.iter().map(|node| SocketAddr::new(site.cluster.mqtt(*node).ip(), port)).collect();
    write_files(&directory, listener, &USERS, RULES)?;
    site.until(TIMEOUT, |_| {
        Ok(ports.iter().find(|at| probe(**at).ok() != Some(0x87)).map(|at| format!("{at} has not loaded its rules")))
    })?;
    for extension in ["yml", "txt"] {
        let file = directory.join(listener).with_extension(extension);
        let writer = thread::spawn(move || write_slowly(&file));
        let mut is_probed = false;
        while !writer.is_finished() {
            for at in &ports {
                match probe(*at) {
                    Ok(code @ (0 | 0x10 | 0x86)) => {
                        site.load
                            .report(Breach::Access, format!("{at} applies half a file, and responds with {code:#x}"));
                    }
                    answer => is_probed |= matches!(answer, Ok(0x87)),
                }
            }
            site.turn()?;
        }
        writer.join().map_err(|_| io::Error::other("the writer of a file has panicked"))??;
        if !is_probed {
            return Err(io::Error::other("no node has answered a probe while a file was written"));
        }
    }
    reset_listeners(&directory)
}

/// Writes a file again, with many comments before its last line.
fn write_slowly(path: &Path) -> io::Result<()> {
    let (text, mut file) = (fs::read_to_string(path)?, File::create(path)?);
    let (first, last) = text.split_once('\n').unwrap_or_default();
    writeln!(file, "{first}")?;
    for _ in 0..LINES {
        thread::sleep(PAUSE);
        writeln!(file, "# generated")?;
    }
    file.write_all(last.as_bytes())
}

/// Returns the code with which a listener refuses the last user of its file, or answers its denied message.
fn probe(at: SocketAddr) -> io::Result<u8> {
    let connect = Connect { login: Some((USERS[1], PASSWORD)), ..Connect::clean(Level::V5, "") };
    match Client::refused(at, &connect)? {
        0 => Client::connect(at, &connect)?.publish("secret", "x", 1, false),
        code => Ok(code),
    }
}
