//! Compares the names in certificates. webpki compares subjects byte by byte, and fails every name constraint except
//! those on DNS names and IP addresses.

use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::prelude::{
    AttributeTypeAndValue, GeneralName, GeneralSubtree, RelativeDistinguishedName, X509Certificate, X509Name,
};

/// OID of `SmtpUTF8Mailbox`, an email address that the constraints on `rfc822Name` apply to (RFC 9598 §6).
const UTF8_MAILBOX: Oid<'static> = oid!(1.3.6.1.5.5.7.8.9);

/// Returns a form of a name that doesn't depend on its case, its spacing or its string types (RFC 5280 §7.1).
pub(crate) fn canonical(name: &X509Name<'_>) -> String {
    name.iter().map(canonical_part).collect::<Vec<_>>().join(", ")
}

fn canonical_part(part: &RelativeDistinguishedName<'_>) -> String {
    let attribute = |attribute: &AttributeTypeAndValue<'_>| {
        let (kind, value) = (attribute.attr_type(), attribute.attr_value());
        match base_files::asn1_text(value) {
            Some(text) => format!("{kind}={:?}", text.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase()),
            None => format!("{kind}={:?}", value.data),
        }
    };
    let mut attributes: Vec<String> = part.iter().map(attribute).collect();
    attributes.sort_unstable();
    attributes.join(" + ")
}

/// Returns whether a certificate names itself as its issuer, as a root does, or the new key of a CA.
pub(crate) fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    canonical(certificate.subject()) == canonical(certificate.issuer())
}

/// Returns whether all names of a certificate meet the name constraints of a CA (RFC 5280 §4.2.1.10).
pub(crate) fn meets_constraints(certificate: &X509Certificate<'_>, authority: &X509Certificate<'_>) -> bool {
    let constraints = match authority.name_constraints() {
        Ok(Some(constraints)) => constraints.value,
        Ok(None) => return true,
        Err(_) => return false,
    };
    let Ok(alternatives) = certificate.subject_alternative_name() else { return false };
    let subject = certificate.subject();
    let mut names: Vec<_> = alternatives.iter().flat_map(|it| it.value.general_names.iter().cloned()).collect();
    names.extend(subject.iter_email().filter_map(|it| it.as_str().ok()).map(GeneralName::RFC822Name));
    names.extend(subject.iter().next().map(|_| GeneralName::DirectoryName(subject.clone())));
    names.iter().all(|name| {
        let permitted = compare(name, constraints.permitted_subtrees.as_deref());
        let excluded = compare(name, constraints.excluded_subtrees.as_deref());
        (permitted.is_empty() || permitted.contains(&Some(true))) && excluded.iter().all(|it| *it == Some(false))
    })
}

/// Calls [`is_within`] for each subtree that has the type of a name.
fn compare(name: &GeneralName<'_>, subtrees: Option<&[GeneralSubtree<'_>]>) -> Vec<Option<bool>> {
    let has_type = |base: &&GeneralName<'_>| match (name, base) {
        (GeneralName::OtherName(kind, _), GeneralName::OtherName(of_base, _)) => kind == of_base,
        (GeneralName::OtherName(kind, _), GeneralName::RFC822Name(_)) => *kind == UTF8_MAILBOX,
        (GeneralName::Invalid(..), _) => true,
        _ => std::mem::discriminant(name) == std::mem::discriminant(*base),
    };
    subtrees.into_iter().flatten().map(|it| &it.base).filter(has_type).map(|base| is_within(name, base)).collect()
}

/// Returns whether a name is in the subtree `base`, or `None` if that can't be decided.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    Some(match (name, base) {
        (GeneralName::DNSName(name), _) if name.ends_with('.') => return None,
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            let is_below = base.is_empty() || is_host(name, base) || is_host(name, &format!(".{base}"));
            // A wildcard also stands for the siblings of `base`.
            let covers =
                name.strip_prefix("*.").zip(base.split_once('.')).is_some_and(|(own, (_, of))| is_host(own, of));
            return (is_below || !covers).then_some(is_below);
        }
        (GeneralName::RFC822Name(name), GeneralName::RFC822Name(base)) => {
            let (mailbox, host) = name.rsplit_once('@')?;
            base.rsplit_once('@')
                .map_or_else(|| is_host(host, base), |(own, base)| own == mailbox && is_host(host, base))
        }
        // Some parsers end the host at a backslash, and others don't.
        (GeneralName::URI(name), _) if name.contains('\\') => return None,
        (GeneralName::URI(name), GeneralName::URI(base)) => {
            let authority = name.split_once(':')?.1.strip_prefix("//")?.split(['/', '?', '#']).next()?;
            is_host(authority.rsplit('@').next()?.split(':').next()?, base)
        }
        (GeneralName::IPAddress(name), GeneralName::IPAddress(base)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            name.len() == mask.len()
                && name.iter().zip(network).zip(mask).all(|((own, network), mask)| (own ^ network) & mask == 0)
        }
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            name.iter().take(base.iter().count()).map(canonical_part).eq(base.iter().map(canonical_part))
        }
        _ => return None,
    })
}

/// Returns whether a host is `base`, or below it if `base` begins with a dot.
fn is_host(host: &str, base: &str) -> bool {
    let (host, base) = (host.to_ascii_lowercase(), base.to_ascii_lowercase());
    if base.starts_with('.') { host.ends_with(&base) } else { host == base }
}

#[cfg(test)]
mod tests {
    use super::*;
    use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
    use x509_parser::asn1_rs::{Any, Tag};
    use x509_parser::oid_registry::OID_X509_ORGANIZATION_NAME;

    /// Returns the canonical form of a name with one part, which has organizations with these string types.
    fn organizations(values: &[(Tag, &[u8])]) -> String {
        let attribute =
            |&(tag, bytes)| AttributeTypeAndValue::new(OID_X509_ORGANIZATION_NAME, Any::from_tag_and_data(tag, bytes));
        canonical_part(&RelativeDistinguishedName::new(values.iter().map(attribute).collect()))
    }

    #[test]
    fn names_are_compared_by_their_text() {
        let latin = organizations(&[(Tag::T61String, b"M\xfcller")]);
        assert_eq!(latin, organizations(&[(Tag::Utf8String, "MÜLLER".as_bytes())]));
        assert_ne!(latin, organizations(&[(Tag::T61String, b"B\xf6hm")]));
        let (a, b) = ((Tag::Utf8String, &b"a"[..]), (Tag::Utf8String, &b"b"[..]));
        assert_eq!(organizations(&[a, b]), organizations(&[b, a]));
    }

    #[test]
    fn each_type_of_name_is_compared_with_its_subtree() {
        for (name, base, wanted) in [
            (DNSName("Dev.a.example"), DNSName("a.example"), Some(true)),
            (DNSName("a.example"), DNSName("a.example"), Some(true)),
            (DNSName("aa.example"), DNSName("a.example"), Some(false)),
            (DNSName("a.example"), DNSName(".a.example"), Some(false)),
            (DNSName("adm.a.example."), DNSName("adm.a.example"), None),
            (DNSName("*.a.example"), DNSName("adm.a.example"), None),
            (DNSName("*.a.example"), DNSName("a.example"), Some(true)),
            (DNSName("*.a.example"), DNSName("adm.b.example"), Some(false)),
            (RFC822Name("ann@a.example"), RFC822Name("a.example"), Some(true)),
            (RFC822Name("ann@b.a.example"), RFC822Name("a.example"), Some(false)),
            (RFC822Name("ann@a.example"), RFC822Name("bob@a.example"), Some(false)),
            (URI("spiffe://a.example:1/dev"), URI("a.example"), Some(true)),
            (URI("spiffe://a.example@b.example/a.example"), URI("a.example"), Some(false)),
            (URI("spiffe://b.example\\@a.example/"), URI("a.example"), None),
            (URI("urn:dev:7"), URI("a.example"), None),
            (URI("urn:dev:7?to=s://a.example/"), URI("a.example"), None),
            (IPAddress(&[10, 1, 2, 3]), IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]), Some(true)),
            (IPAddress(&[11, 1, 2, 3]), IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]), Some(false)),
            (IPAddress(&[10; 16]), IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]), Some(false)),
        ] {
            assert_eq!(is_within(&name, &base), wanted, "{name:?} in {base:?}");
        }
    }
}
