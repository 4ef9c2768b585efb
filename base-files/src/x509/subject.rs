//! Turns the subject of a certificate into the text that OpenSSL, and so Mosquitto, makes of it.

use super::{is_printable, parse};
use std::fmt::Write;
use x509_parser::asn1_rs::{Any, Tag, ToDer};
use x509_parser::prelude::AttributeTypeAndValue;

/// Object identifiers of the attributes of a subject, with the short names that OpenSSL writes.
const ATTRIBUTES: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.16", "postalAddress"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.18", "postOfficeBox"),
    ("2.5.4.19", "physicalDeliveryOfficeName"),
    ("2.5.4.20", "telephoneNumber"),
    ("2.5.4.41", "name"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.44", "generationQualifier"),
    ("2.5.4.45", "x500UniqueIdentifier"),
    ("2.5.4.46", "dnQualifier"),
    ("2.5.4.51", "houseIdentifier"),
    ("2.5.4.54", "dmdName"),
    ("2.5.4.65", "pseudonym"),
    ("2.5.4.72", "role"),
    ("2.5.4.97", "organizationIdentifier"),
    ("2.5.4.98", "c3"),
    ("2.5.4.99", "n3"),
    ("2.5.4.100", "dnsName"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.3", "mail"),
    ("0.9.2342.19200300.100.1.9", "host"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("0.9.2342.19200300.100.1.44", "uid"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
    ("1.2.840.113549.1.9.2", "unstructuredName"),
    ("1.2.840.113549.1.9.8", "unstructuredAddress"),
    ("1.3.6.1.4.1.311.60.2.1.1", "jurisdictionL"),
    ("1.3.6.1.4.1.311.60.2.1.2", "jurisdictionST"),
    ("1.3.6.1.4.1.311.60.2.1.3", "jurisdictionC"),
];

/// Returns the first common name of a certificate in DER form, if it is text without control characters.
#[must_use]
pub fn common_name(certificate: &[u8]) -> Option<String> {
    text(parse(certificate)?.subject().iter_common_name().next()?.attr_value()).filter(|name| is_printable(name))
}

/// Returns the subject of a certificate in DER form, as `openssl x509 -subject -nameopt RFC2253` writes it:
/// `CN=sensor-7,O=Example,C=NL`. Returns `None` if the subject is empty or damaged.
#[must_use]
pub fn subject(certificate: &[u8]) -> Option<String> {
    let mut names = Vec::new();
    for name in parse(certificate)?.subject().iter() {
        let mut attributes = name.iter().map(attribute).collect::<Option<Vec<_>>>()?;
        attributes.reverse();
        names.push(attributes.join("+"));
    }
    names.reverse();
    Some(names.join(",")).filter(|subject| !subject.is_empty())
}

/// Returns `NAME=TEXT`, or the value in hexadecimal digits if the attribute is unknown or no text (RFC 2253 §2.4).
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let id = attribute.attr_type().to_id_string();
    let name = ATTRIBUTES.iter().find(|(known, _)| *known == id).map(|(_, name)| *name);
    if let Some((name, text)) = name.zip(text(attribute.attr_value())) {
        return Some(format!("{name}={}", escaped(&text)));
    }
    let digits: String = attribute.attr_value().to_der_vec().ok()?.iter().map(|byte| format!("{byte:02X}")).collect();
    Some(format!("{}=#{digits}", name.unwrap_or(&id)))
}

/// Decodes a string of ASN.1. Like OpenSSL, takes a `T61String` for Latin-1.
#[must_use]
pub fn text(value: &Any<'_>) -> Option<String> {
    let width = match value.tag() {
        Tag::Utf8String => return String::from_utf8(value.data.to_vec()).ok(),
        Tag::NumericString | Tag::PrintableString | Tag::Ia5String | Tag::VisibleString | Tag::T61String => 1,
        Tag::BmpString => 2,
        Tag::UniversalString => 4,
        _ => return None,
    };
    let character = |bytes: &[u8]| char::from_u32(bytes.iter().fold(0, |code, byte| code << 8 | u32::from(*byte)));
    value.data.chunks(width).map(|bytes| character(bytes).filter(|_| bytes.len() == width)).collect()
}

/// Escapes a text as RFC 2253 §2.4 requires, and each byte outside printable ASCII as OpenSSL does.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (at, byte) in text.bytes().enumerate() {
        let is_at_edge = byte == b' ' && (at == 0 || at + 1 == text.len()) || byte == b'#' && at == 0;
        if !byte.is_ascii() || byte.is_ascii_control() {
            let _ = write!(out, "\\{byte:02X}");
            continue;
        }
        if is_at_edge || b",+\"\\<>;".contains(&byte) {
            out.push('\\');
        }
        out.push(char::from(byte));
    }
    out
}
