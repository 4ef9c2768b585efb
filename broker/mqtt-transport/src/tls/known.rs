//! File with the CAs that a listener trusts or has trusted. By it, a restarted node tells a removed CA from one that
//! only other nodes have. It contains each certificate in DER format after its length (4 bytes, big-endian).

use rustls::pki_types::CertificateDer;
use std::path::Path;
use std::{fs, io};

/// Returns the certificates in the file, or none if it can't be read.
pub(super) fn read(file: &Path) -> Vec<CertificateDer<'static>> {
    let content = fs::read(file).unwrap_or_default();
    let (mut rest, mut found) = (&content[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk()
        && let Some((der, after)) = after.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        found.push(der.to_vec().into());
        rest = after;
    }
    found
}

/// Replaces the file, unless it has these certificates already.
pub(super) fn write<'a>(file: &Path, authorities: impl Iterator<Item = &'a CertificateDer<'static>>) -> io::Result<()> {
    let mut content: Vec<u8> = Vec::new();
    for der in authorities {
        content.extend(u32::try_from(der.len()).map_err(io::Error::other)?.to_be_bytes());
        content.extend_from_slice(der);
    }
    if fs::read(file).is_ok_and(|old| old == content) { Ok(()) } else { base_files::replace(file, &content) }
}
