//! Parses PEM as in RFC 7468, and also PEM whose line breaks were changed by editors, e-mails or environment variables.

use base64ct::{Base64, Encoding};
use std::fmt;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// PEM block: the content between a BEGIN and an END line.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Block {
    /// Label of the block: the words after BEGIN, such as `CERTIFICATE`.
    pub(crate) label: String,
    /// Content of the block, decoded from base64.
    pub(crate) der: Vec<u8>,
    /// Line of the BEGIN, counted from 1.
    pub(crate) line: usize,
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The content is left out, because it may be a private key.
        f.debug_struct("Block").field("label", &self.label).field("line", &self.line).finish_non_exhaustive()
    }
}

/// Reason why a text is not valid PEM. The error never contains a part of the content, which may be a private key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The file has the binary form DER instead of PEM.
    #[error(
        "the file is DER, not PEM: convert it with `openssl x509 -inform der` (a certificate), `openssl pkey -inform der` \
         (a key) or `openssl pkcs12` (.p12 and .pfx files)"
    )]
    Der,
    /// The file has the two characters `\n` in place of each line end, as some programs write it.
    #[error("line {line}: the line ends are missing: replace the two characters `\\n` by real line ends")]
    EscapedLineEnds {
        /// Line where the damaged block begins, counted from 1.
        line: usize,
    },
    /// A BEGIN or END line is misspelt or has no counterpart, or their labels differ.
    #[error("line {line}: {problem}")]
    Frame {
        /// Line of the damaged BEGIN or END, counted from 1.
        line: usize,
        /// Description of the problem.
        problem: &'static str,
    },
    /// The private key is encrypted, in the form that older versions of OpenSSL write.
    #[error("line {line}: the key is encrypted: decrypt it with `openssl pkey -in ENCRYPTED -out DECRYPTED`")]
    Encrypted {
        /// Line of the BEGIN of the key, counted from 1.
        line: usize,
    },
    /// The text between BEGIN and END is not valid base64: it is empty or incomplete, or contains characters that
    /// base64 does not have.
    #[error("line {line}: the text after this BEGIN is damaged: it is not valid base64")]
    Base64 {
        /// Line of the BEGIN, counted from 1.
        line: usize,
    },
}

/// Returns whether bytes look like a certificate or key in DER form: they begin with an ASN.1 sequence that is not
/// longer than the file.
pub(crate) fn is_der(bytes: &[u8]) -> bool {
    match bytes {
        [0x30, 0x82, high, low, ..] => usize::from(u16::from_be_bytes([*high, *low])) + 4 <= bytes.len(),
        [0x30, 0x81, length, ..] => usize::from(*length) + 3 <= bytes.len(),
        [0x30, length @ 0..=0x7F, ..] => usize::from(*length) + 2 == bytes.len(),
        _ => false,
    }
}

/// Returns all PEM blocks of a text, in order. Text between blocks is ignored, because OpenSSL writes remarks there. A
/// damaged BEGIN or END is an error, so that no block is skipped silently.
///
/// # Errors
/// Fails when a block is damaged.
pub(crate) fn blocks(text: &str) -> Result<Vec<Block>, PemError> {
    let mut blocks = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while let Some(at) = rest.find(BEGIN) {
        remark(&rest[..at], line)?;
        line += line_ends(&rest[..at]);
        let (label, body) = rest[at + BEGIN.len()..]
            .split_once(DASHES)
            .filter(|(label, _)| !label.contains('\n'))
            .ok_or(PemError::Frame { line, problem: "the BEGIN line does not end with `-----`" })?;
        let missing = PemError::Frame { line, problem: "this BEGIN has no END" };
        let (body, after) = body.split_once(END).ok_or(missing.clone())?;
        if body.contains(BEGIN) {
            return Err(missing);
        }
        let end = line + line_ends(body);
        let closed = after.strip_prefix(label).and_then(|after| after.strip_prefix(DASHES));
        rest =
            closed.ok_or(PemError::Frame { line: end, problem: "this END does not belong to the BEGIN before it" })?;
        blocks.push(Block { label: label.to_owned(), der: content(body, line)?, line });
        line = end;
    }
    remark(rest, line)?;
    Ok(blocks)
}

fn content(body: &str, line: usize) -> Result<Vec<u8>, PemError> {
    if body.contains("ENCRYPTED") {
        return Err(PemError::Encrypted { line });
    }
    if body.contains("\\n") {
        return Err(PemError::EscapedLineEnds { line });
    }
    let letters: String = body.split_whitespace().collect();
    let der = Base64::decode_vec(&letters).map_err(|_| PemError::Base64 { line })?;
    if der.is_empty() { Err(PemError::Base64 { line }) } else { Ok(der) }
}

/// Returns an error when text between PEM blocks looks like a damaged BEGIN or END line. The text begins in `line`.
fn remark(outside: &str, line: usize) -> Result<(), PemError> {
    for word in ["-BEGIN", "-END", "BEGIN CERTIFICATE", "END CERTIFICATE", "PRIVATE KEY-"] {
        if let Some(at) = outside.find(word) {
            let problem = "BEGIN and END must have five dashes on both sides, and each BEGIN needs its END";
            return Err(PemError::Frame { line: line + line_ends(&outside[..at]), problem });
        }
    }
    Ok(())
}

fn line_ends(text: &str) -> usize {
    text.bytes().filter(|byte| *byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", Base64::encode_string(der))
    }

    #[test]
    fn blocks_are_found_however_their_lines_were_broken() {
        let (one, two) = (pem("CERTIFICATE", b"first"), pem("PRIVATE KEY", b"second"));
        for text in [
            format!("{one}{two}"),
            format!("{}{two}", one.trim_end()),
            format!("{one}{two}").replace('\n', " "),
            format!("{one}{two}").replace('\n', " \n  "),
            format!("Bag Attributes\n  friendlyName: x\n{one}\n# and the key\n{two}end\n"),
        ] {
            let found = blocks(&text).unwrap();
            let found: Vec<_> = found.iter().map(|block| (block.label.as_str(), block.der.as_slice())).collect();
            assert_eq!(found, [("CERTIFICATE", &b"first"[..]), ("PRIVATE KEY", b"second")], "{text}");
        }
        assert_eq!(blocks(&format!("\n\n{one}{two}")).unwrap()[1].line, 6);
    }

    #[test]
    fn damage_is_named_and_nothing_of_the_content_is_quoted() {
        let good = pem("PRIVATE KEY", b"the content");
        let content = Base64::encode_string(b"the content");
        for (text, part) in [
            (good.replace('\n', "\\n"), "the line ends are missing"),
            (good.replacen("-----BEGIN", "----BEGIN", 1), "five dashes"),
            (good.replace("-----END", "----END"), "line 1: this BEGIN has no END"),
            (good.replace("END PRIVATE", "END PUBLIC"), "line 3: this END does not belong"),
            (good.replace("KEY-----\n", "KEY\n"), "line 1: the BEGIN line does not end"),
            (format!("{good}{}", good.replace("-----BEGIN PRIVATE KEY-----\n", "")), "line 5: BEGIN and END"),
            (good.replace(&content, &content[1..]), "line 1: the text after this BEGIN is damaged"),
            (good.replace(&content, ""), "line 1: the text after this BEGIN is damaged"),
            (good.replace(&content, &format!("Proc-Type: 4,ENCRYPTED\n\n{content}")), "the key is encrypted"),
        ] {
            let error = blocks(&text).unwrap_err();
            assert!(error.to_string().contains(part), "{text}: {error}");
            assert!(!format!("{error} {error:?}").contains(&content[1..]), "{error:?}");
        }
        assert!(!format!("{:?}", blocks(&good).unwrap()).contains("116"));
        assert_eq!(blocks("just words"), Ok(Vec::new()));
    }

    #[test]
    fn the_binary_form_is_known() {
        assert!(is_der(&[0x30, 0x03, 2, 1, 0]));
        assert!(is_der(&[&[0x30, 0x82, 1, 0][..], &[0; 256]].concat()));
        assert!(!is_der(b"0 is a digit"));
        assert!(!is_der(b"-----BEGIN"));
    }

    proptest! {
        #[test]
        fn any_text_is_taken_apart_or_refused(parts in prop::collection::vec("(-----|BEGIN |END |KEY|\n|ab|=| ){0,6}", 0..8)) {
            let _ = blocks(&parts.concat());
        }
    }
}
