//! Tests of revocation lists. `mqtt-transport/tests/like_openssl.rs` compares the common cases with OpenSSL.

#![allow(clippy::unwrap_used, reason = "test code")]

mod pki;

use base_tls::{ClientPolicy, RevocationLists, TrustedClients};
use pki::{Kind, Party, accepts, verifier};
use rcgen::{
    BasicConstraints, CertificateParams, CrlDistributionPoint, CrlIssuingDistributionPoint, CrlScope, CustomExtension,
    DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose,
    NameConstraints, SanType, date_time_ymd,
};
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;

fn root_factory_and_device() -> [Party; 3] {
    let root = Party::new("root", 1, Kind::Authority, None);
    let factory = Party::new("factory", 2, Kind::Authority, Some(&root));
    let device = Party::new("device", 3, Kind::Client, Some(&factory));
    [root, factory, device]
}

#[test]
fn a_trusted_intermediate_is_accepted_without_the_list_of_its_root_but_reported() {
    let [root, factory, device] = root_factory_and_device();
    let lacking = verifier(&[&root, &factory], &[factory.list(1, [])]);
    assert!(accepts(&lacking, &device, &[]));
    assert_eq!(lacking.unchecked_authorities(), ["CN=factory"]);
    assert!(verifier(&[&root, &factory], &[factory.list(1, []), root.list(1, [])]).unchecked_authorities().is_empty());
}

#[test]
fn the_list_of_a_root_revokes_an_intermediate_that_is_trusted_alone() {
    let [root, factory, device] = root_factory_and_device();
    let accepted =
        |revoked| accepts(&verifier(&[&factory], &[factory.list(1, []), root.list(1, [revoked])]), &device, &[]);
    assert_eq!([9, factory.serial].map(accepted), [true, false]);
}

#[test]
fn a_list_for_another_distribution_point_revokes_a_trusted_ca() {
    let point = |name: &str| CrlDistributionPoint { uris: vec![format!("http://ca.example/{name}.crl")] };
    let root = Party::new("root", 1, Kind::Authority, None);
    let factory = Party::with("factory", 2, Kind::Authority, Some(&root), |params, _| {
        params.crl_distribution_points = vec![point("own")];
    });
    let device = Party::new("device", 3, Kind::Client, Some(&factory));
    let accepted = |revoked: u64| {
        let mut list = Party::edition(1, [revoked]);
        list.issuing_distribution_point =
            Some(CrlIssuingDistributionPoint { distribution_point: point("other"), scope: None });
        let lists = [list.signed_by(&root.signer).unwrap(), factory.list(1, [])];
        accepts(&verifier(&[&root, &factory], &lists), &device, &[])
    };
    assert_eq!([9, factory.serial].map(accepted), [true, false]);
}

#[test]
fn an_expired_certificate_does_not_stand_in_for_its_revoked_successor() {
    let [root, factory, device] = root_factory_and_device();
    let expired = Party::with("factory", 4, Kind::Authority, Some(&root), |params, key| {
        params.not_after = date_time_ymd(2020, 1, 1);
        *key = KeyPair::from_pem(&factory.signer.key().serialize_pem()).unwrap();
    });
    let line = Party::new("line", 5, Kind::Authority, Some(&factory));
    let of_line = Party::new("device", 3, Kind::Client, Some(&line));
    for device in [device, Party::new("device", 3, Kind::Version1Client, Some(&factory)), of_line] {
        let lists = |revoked| [line.list(1, []), factory.list(1, []), root.list(1, [revoked])];
        let accepted = |revoked| accepts(&verifier(&[&root, &expired, &factory, &line], &lists(revoked)), &device, &[]);
        assert_eq!([9, factory.serial].map(accepted), [true, false]);
    }
}

/// Changes the signature algorithm from SHA-256 to SHA-512, which ring doesn't support with ECDSA.
fn unverifiable(der: &[u8]) -> Vec<u8> {
    const ECDSA_WITH_SHA_256: [u8; 8] = [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
    let mut changed = der.to_vec();
    for (at, _) in der.windows(8).enumerate().filter(|(_, part)| *part == ECDSA_WITH_SHA_256) {
        changed[at + 7] = 4;
    }
    changed
}

#[test]
fn the_limits_of_all_trusted_cas_in_its_chain_apply_to_a_client() {
    type Change = fn(&mut CertificateParams);
    let accepted = |of_root: Change, of_upper: Change| {
        let root = Party::with("root", 1, Kind::Authority, None, |params, _| of_root(params));
        let mut upper = Party::with("upper", 2, Kind::Authority, Some(&root), |params, _| of_upper(params));
        let lower = Party::new("lower", 3, Kind::Authority, Some(&upper));
        let [new, old] = [Kind::Client, Kind::Version1Client].map(|kind| Party::new("device", 4, kind, Some(&lower)));
        let (all, sent) = (verifier(&[&root, &upper, &lower], &[]), [lower.der.clone(), upper.der.clone()]);
        let is_accepted = accepts(&all, &new, &[]);
        assert_eq!(accepts(&all, &old, &[]), is_accepted, "version 1");
        assert_eq!(accepts(&verifier(&[&root], &[]), &new, &sent), is_accepted, "only the root is trusted");
        upper.der = unverifiable(&upper.der).into();
        assert_eq!(accepts(&verifier(&[&root, &upper, &lower], &[]), &new, &[]), is_accepted, "unverifiable");
        is_accepted
    };
    let nothing: Change = |_| {};
    let expired: Change = |it| it.not_after = date_time_ymd(2020, 1, 1);
    let for_servers: Change = |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let one_below: Change = |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let other_names: Change = |it| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("a.example".to_owned())];
        it.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    };
    assert!(accepted(nothing, nothing) && accepted(nothing, one_below));
    for limit in [expired, for_servers, other_names] {
        assert!(!accepted(limit, nothing) && !accepted(nothing, limit));
    }
    assert!(!accepted(one_below, nothing));
    assert!(!accepted(nothing, |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))));
}

#[test]
fn the_constraints_of_a_root_on_email_addresses_and_subjects_apply_through_a_renewed_key() {
    let mut other = DistinguishedName::new();
    other.push(DnType::CommonName, "head office");
    let constraints = NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::Rfc822Name("a.example".to_owned())],
        excluded_subtrees: vec![GeneralSubtree::DirectoryName(other)],
    };
    let root = Party::with("root", 1, Kind::Authority, None, |it, _| it.name_constraints = Some(constraints));
    let factory = Party::new("factory", 2, Kind::Authority, Some(&root));
    let renewed = Party::new("factory", 3, Kind::Authority, Some(&factory));
    let accepted = |(name, email): (&str, &str)| {
        let names = vec![SanType::Rfc822Name(email.try_into().unwrap())];
        let device = Party::with(name, 4, Kind::Client, Some(&renewed), |it, _| it.subject_alt_names = names);
        accepts(&verifier(&[&root, &factory, &renewed], &[]), &device, &[])
    };
    assert_eq!([("device", "d@a.example"), ("device", "d@b.example")].map(accepted), [true, false]);
    for name in ["Head Office", "head  office", " head office "] {
        assert!(!accepted((name, "d@a.example")), "{name:?}");
    }
}

#[test]
fn the_constraints_of_a_ca_that_the_client_sends_apply_to_the_email_address_in_its_subject() {
    let root = Party::new("root", 1, Kind::Authority, None);
    let permitted_subtrees = vec![GeneralSubtree::Rfc822Name("a.example".to_owned())];
    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
    let factory =
        Party::with("factory", 2, Kind::Authority, Some(&root), |it, _| it.name_constraints = Some(constraints));
    let accepted = |email: &str| {
        let kind = DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]);
        let device =
            Party::with("device", 3, Kind::Client, Some(&factory), |it, _| it.distinguished_name.push(kind, email));
        accepts(&verifier(&[&root], &[]), &device, std::slice::from_ref(&factory.der))
    };
    assert_eq!(["d@a.example", "d@b.example"].map(accepted), [true, false]);
}

#[test]
fn the_constraints_on_email_addresses_apply_to_an_internationalized_one() {
    let root = Party::with("root", 1, Kind::Authority, None, |params, _| {
        let excluded_subtrees = vec![GeneralSubtree::Rfc822Name("staff.example".to_owned())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees });
    });
    let accepted = |kind: u64| {
        let device = Party::with("device", 2, Kind::Client, Some(&root), |params, _| {
            let name = (vec![1, 3, 6, 1, 5, 5, 7, 8, kind], "zoë@staff.example".into());
            params.subject_alt_names = vec![SanType::OtherName(name)];
        });
        accepts(&verifier(&[&root], &[]), &device, &[])
    };
    assert_eq!([5, 9].map(accepted), [true, false]);
}

#[test]
fn a_certificate_whose_netscape_type_excludes_clients_is_refused() {
    let root = Party::new("root", 1, Kind::Authority, None);
    let accepted = |bits: u8| {
        let device = Party::with("device", 2, Kind::Client, Some(&root), |params, _| {
            let oid = [2, 16, 840, 1, 113_730, 1, 1];
            params.custom_extensions = vec![CustomExtension::from_oid_content(&oid, vec![3, 2, 6, bits])];
        });
        accepts(&verifier(&[&root], &[]), &device, &[])
    };
    let (client, server) = (0x80, 0x40);
    assert_eq!([client | server, server].map(accepted), [true, false]);
}

#[test]
fn a_trusted_ca_with_an_unknown_extension_is_used_only_if_that_is_not_critical() {
    let accepted = |is_critical| {
        let mut extension = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 32_473, 1], vec![5, 0]);
        extension.set_criticality(is_critical);
        let root = Party::with("root", 1, Kind::Authority, None, |it, _| it.custom_extensions = vec![extension]);
        let other = Party::new("other", 2, Kind::Authority, None);
        accepts(&verifier(&[&root, &other], &[]), &Party::new("device", 3, Kind::Client, Some(&root)), &[])
    };
    assert_eq!([false, true].map(accepted), [true, false]);
}

#[test]
fn a_trusted_ca_with_constraints_on_email_addresses_can_sign_clients_directly() {
    let permitted_subtrees = vec![GeneralSubtree::Rfc822Name("a.example".to_owned())];
    let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
    let root = Party::with("root", 1, Kind::Authority, None, |it, _| it.name_constraints = Some(constraints));
    let accepted = |email: &str| {
        let names = vec![SanType::Rfc822Name(email.try_into().unwrap())];
        let device = Party::with("device", 2, Kind::Client, Some(&root), |it, _| it.subject_alt_names = names);
        accepts(&verifier(&[&root], &[]), &device, &[])
    };
    assert_eq!(["d@a.example", "d@b.example"].map(accepted), [true, false]);
}

#[test]
fn the_limits_of_a_root_apply_although_it_has_signed_with_an_unknown_algorithm() {
    const ECDSA_WITH_SHA_256: [u8; 8] = [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
    const SM2_WITH_SM3: [u8; 8] = [0x2a, 0x81, 0x1c, 0xcf, 0x55, 1, 0x83, 0x75];
    let accepted = |purpose| {
        let root = Party::with("root", 1, Kind::Authority, None, |it, _| it.extended_key_usages = vec![purpose]);
        let mut factory = Party::new("factory", 2, Kind::Authority, Some(&root));
        let mut der = factory.der.to_vec();
        while let Some(at) = der.windows(8).position(|part| part == ECDSA_WITH_SHA_256) {
            der[at..at + 8].copy_from_slice(&SM2_WITH_SM3);
        }
        factory.der = der.into();
        accepts(&verifier(&[&root, &factory], &[]), &Party::new("device", 3, Kind::Client, Some(&factory)), &[])
    };
    assert_eq!([ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth].map(accepted), [true, false]);
}

#[test]
fn a_root_that_is_only_for_servers_is_reported_and_named_as_the_cause() {
    let for_servers = |it: &mut CertificateParams| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let root = Party::with("root", 1, Kind::Authority, None, |it, _| for_servers(it));
    let (device, other) =
        (Party::new("device", 2, Kind::Client, Some(&root)), Party::new("other", 3, Kind::Authority, None));
    let (alone, now) = (verifier(&[&root], &[]), UnixTime::now());
    assert!(alone.refuses_all(now) && !verifier(&[&root, &other], &[]).refuses_all(now));
    let error = alone.verify_client_cert(&device.der, &[], now).unwrap_err().to_string();
    assert!(error.contains("its purposes"), "{error}");
}

#[test]
fn the_trusted_issuer_of_a_trusted_ca_must_be_a_ca() {
    let accepted = |kind| {
        let root = Party::new("root", 1, kind, None);
        let factory = Party::new("factory", 2, Kind::Authority, Some(&root));
        let both = verifier(&[&root, &factory], &[]);
        let is_accepted = accepts(&both, &Party::new("device", 3, Kind::Client, Some(&factory)), &[]);
        assert_eq!(both.refuses_all(UnixTime::now()), !is_accepted);
        is_accepted
    };
    assert_eq!([Kind::Authority, Kind::Client].map(accepted), [true, false]);
}

#[test]
fn a_trust_file_is_refused_if_the_limits_of_a_ca_are_unreadable() {
    const EXTENDED_KEY_USAGE: [u64; 4] = [2, 5, 29, 37];
    let root = Party::new("root", 1, Kind::Authority, None);
    let mut undated = root.der.to_vec();
    let expiry = undated.windows(4).position(|part| part == b"4096").unwrap();
    undated[expiry] = b'x';
    let aimless = Party::with("factory", 2, Kind::Authority, None, |it, _| {
        it.custom_extensions = vec![CustomExtension::from_oid_content(&EXTENDED_KEY_USAGE, vec![5, 0])];
    });
    for der in [undated.into(), aimless.der] {
        let result = TrustedClients::new(vec![root.der.clone(), der], RevocationLists::default(), Default::default());
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains("certificate 2 "), "{error}");
    }
}

#[test]
fn a_root_that_is_reissued_with_another_spelling_of_its_name_keeps_its_cas() {
    let [root, factory, device] = root_factory_and_device();
    let reissued = Party::with("", 4, Kind::Authority, None, |params, key| {
        params.distinguished_name.push(DnType::CommonName, DnValue::PrintableString("ROOT".try_into().unwrap()));
        *key = KeyPair::from_pem(&root.signer.key().serialize_pem()).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    assert_eq!([&root, &reissued].map(|root| accepts(&verifier(&[root, &factory], &[]), &device, &[])), [true, false]);
}

#[test]
fn a_chain_is_completed_with_the_certificate_of_a_ca_that_expires_last() {
    let [root, factory, device] = root_factory_and_device();
    let earlier = Party::with("factory", 4, Kind::Authority, Some(&root), |params, key| {
        params.not_after = date_time_ymd(3000, 1, 1);
        *key = KeyPair::from_pem(&factory.signer.key().serialize_pem()).unwrap();
    });
    assert_eq!(base_tls::intermediates_of(&device.der, &[root.der, earlier.der, factory.der.clone()]), [factory.der]);
}

#[test]
fn an_unused_certificate_from_an_expired_root_does_not_refuse_a_client() {
    let old = Party::with("old", 1, Kind::Authority, None, |it, _| it.not_after = date_time_ymd(2020, 1, 1));
    let (new, cross) = (Party::new("new", 2, Kind::Authority, None), Party::new("new", 3, Kind::Authority, Some(&old)));
    assert!(accepts(&verifier(&[&old, &new], &[]), &Party::new("device", 4, Kind::Client, Some(&new)), &[cross.der]));
}

#[test]
fn a_ca_that_the_client_sends_needs_the_right_to_sign_certificates() {
    let root = Party::new("root", 1, Kind::Authority, None);
    let accepted = |usage| {
        let factory = Party::with("factory", 2, Kind::Authority, Some(&root), |it, _| it.key_usages = vec![usage]);
        accepts(&verifier(&[&root], &[]), &Party::new("device", 3, Kind::Client, Some(&factory)), &[factory.der])
    };
    assert_eq!([KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature].map(accepted), [true, false]);
}

#[test]
fn a_revoked_ca_takes_along_a_ca_whose_signature_is_unverifiable() {
    let [root, factory, _] = root_factory_and_device();
    let mut line = Party::new("line", 3, Kind::Authority, Some(&factory));
    line.der = unverifiable(&line.der).into();
    let device = Party::new("device", 4, Kind::Client, Some(&line));
    let lists = |revoked| [line.list(1, []), factory.list(1, []), root.list(1, [revoked])];
    let accepted = |revoked| accepts(&verifier(&[&root, &factory, &line], &lists(revoked)), &device, &[]);
    assert_eq!([9, factory.serial].map(accepted), [true, false]);
}

#[test]
fn a_list_with_an_unverifiable_signature_revokes_but_does_not_vouch() {
    let [_, factory, device] = root_factory_and_device();
    let accepted = |verifiable: Option<u64>, revoked: u64| {
        let older = verifiable.map(|serial| factory.list(1, [serial]).der().clone());
        let lists = older.into_iter().chain([unverifiable(factory.list(2, [revoked]).der()).into()]).collect();
        let (trusted, lists) = (vec![factory.der.clone()], RevocationLists::parse(lists).unwrap());
        accepts(&TrustedClients::new(trusted, lists, ClientPolicy::default()).unwrap(), &device, &[])
    };
    assert!(accepted(Some(9), 9));
    assert!(!accepted(Some(9), device.serial) && !accepted(Some(device.serial), 9) && !accepted(None, 9));
}

#[test]
fn removing_a_ca_withdraws_its_clients_even_after_further_reloads() {
    let [root, factory, device] = root_factory_and_device();
    let mut current = verifier(&[&root, &factory], &[]);
    for (trusted, is_withdrawn) in [(&[&factory][..], false), (&[&root], true), (&[&root], true)] {
        let mut next = verifier(trusted, &[]);
        next.replace(&current);
        assert_eq!(next.has_withdrawn(&device.der, &[], UnixTime::now()), is_withdrawn);
        current = next;
    }
}

#[test]
fn a_removed_ca_is_told_from_another_one_with_its_name() {
    let ([root, factory, device], [.., of_namesake]) = (root_factory_and_device(), root_factory_and_device());
    let mut current = verifier(&[&root], &[]);
    current.replace(&verifier(&[&factory], &[]));
    let stranger = Party::new("stranger", 9, Kind::Authority, None);
    assert_eq!([device, of_namesake, stranger].map(|it| current.is_of_namesake(&[it.der])), [false, true, false]);
}

#[test]
fn replacing_a_root_with_a_narrower_one_withdraws_the_clients_of_the_trusted_cas_below_it() {
    let [root, factory, device] = root_factory_and_device();
    let narrower = Party::with("root", 4, Kind::Authority, None, |params, key| {
        *key = KeyPair::from_pem(&root.signer.key().serialize_pem()).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let mut next = verifier(&[&narrower, &factory], &[]);
    next.replace(&verifier(&[&root, &factory], &[]));
    assert!(next.has_withdrawn(&device.der, &[], UnixTime::now()));
}

#[test]
fn replacing_a_ca_with_a_copy_withdraws_its_clients_only_if_the_copy_has_expired() {
    let [root, factory, device] = root_factory_and_device();
    let is_withdrawn = |year| {
        let copy = Party::with("factory", 4, Kind::Authority, Some(&root), |params, key| {
            params.not_after = date_time_ymd(year, 1, 1);
            *key = KeyPair::from_pem(&factory.signer.key().serialize_pem()).unwrap();
        });
        let mut current = verifier(&[&copy], &[]);
        current.replace(&verifier(&[&factory, &copy], &[]));
        current.has_withdrawn(&device.der, &[], UnixTime::now())
    };
    assert_eq!([2020, 4000].map(is_withdrawn), [true, false]);
}

#[test]
fn renewing_a_root_withdraws_no_client_whose_chain_has_expired_since_its_handshake() {
    let root = Party::new("root", 1, Kind::Authority, None);
    let expired =
        |name, kind| Party::with(name, 2, kind, Some(&root), |params, _| params.not_after = date_time_ymd(2020, 1, 1));
    let renewed = Party::with("root", 4, Kind::Authority, None, |params, key| {
        params.not_before = date_time_ymd(2021, 1, 1);
        *key = KeyPair::from_pem(&root.signer.key().serialize_pem()).unwrap();
    });
    let factory = expired("factory", Kind::Authority);
    let chains = [
        (expired("device", Kind::Client).der, Vec::new()),
        (Party::new("device", 3, Kind::Client, Some(&factory)).der, vec![factory.der.clone()]),
    ];
    for (successor, is_withdrawn) in [(renewed, false), (Party::new("root", 5, Kind::Authority, None), true)] {
        let mut next = verifier(&[&successor], &[]);
        next.replace(&verifier(&[&root], &[]));
        for (device, sent) in &chains {
            assert_eq!(next.has_withdrawn(device, sent, UnixTime::now()), is_withdrawn, "{} sent CAs", sent.len());
            assert!(next.verify_client_cert(device, sent, UnixTime::now()).is_err());
        }
    }
}

#[test]
fn an_expired_client_is_not_withdrawn_with_an_earlier_key_of_its_ca() {
    let [old, new] = [1, 2].map(|serial| Party::new("root", serial, Kind::Authority, None));
    let mut current = verifier(&[&new], &[]);
    current.replace(&verifier(&[&old], &[]));
    let in_the_year_5000 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(95_617_584_000));
    let is_withdrawn =
        |issuer| current.has_withdrawn(&Party::new("device", 3, Kind::Client, Some(issuer)).der, &[], in_the_year_5000);
    assert_eq!([is_withdrawn(&old), is_withdrawn(&new)], [true, false]);
}

#[test]
fn a_list_is_superseded_only_by_a_newer_one_with_the_same_scope() {
    let [_, factory, device] = root_factory_and_device();
    let accepted = |newer: &dyn Fn(&mut rcgen::CertificateRevocationListParams)| {
        let mut params = Party::edition(3, []);
        newer(&mut params);
        let lists = [params.signed_by(&factory.signer).unwrap(), factory.list(2, [device.serial])];
        accepts(&verifier(&[&factory], &lists), &device, &[])
    };
    assert!(accepted(&|_| {}), "a certificate on hold is released");
    assert!(!accepted(&|list| list.crl_number = 1.into()), "the number is older");
    assert!(!accepted(&|list| list.this_update = date_time_ymd(2019, 1, 1)), "the date is older");
    let partition = |scope| CrlIssuingDistributionPoint {
        distribution_point: CrlDistributionPoint { uris: vec!["http://ca.example/1.crl".to_owned()] },
        scope: Some(scope),
    };
    assert!(!accepted(&|list| list.issuing_distribution_point = Some(partition(CrlScope::UserCertsOnly))));
    for (scope, covers) in [(CrlScope::UserCertsOnly, true), (CrlScope::CaCertsOnly, false)] {
        let mut params = Party::edition(1, []);
        params.issuing_distribution_point = Some(partition(scope));
        assert_eq!(
            accepts(&verifier(&[&factory], &[params.signed_by(&factory.signer).unwrap()]), &device, &[]),
            covers
        );
    }
}

#[test]
fn the_expiry_of_a_superseded_list_is_ignored() {
    let [root, factory, _] = root_factory_and_device();
    let verifier = verifier(&[&root], &[root.list(1, []), root.list(3, []), factory.list(2, [])]);
    let expiry = verifier.first_list_expiry().unwrap();
    assert_eq!((expiry.issuer.as_str(), expiry.at), ("CN=factory", date_time_ymd(4000, 1, 2).unix_timestamp()));
}
