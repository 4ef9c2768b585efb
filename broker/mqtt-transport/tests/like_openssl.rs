//! Compares the verification of client certificates with `openssl verify`, over generated CAs and revocation lists.

#![allow(clippy::unwrap_used, reason = "test code")]

#[path = "../../base-tls/tests/pki/mod.rs"]
mod pki;

use base64ct::{Base64, Encoding};
use pki::{Kind, Party, accepts, verifier};
use rcgen::CertificateRevocationList;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// Number of hierarchies in the comparison. `SEEDS` in the environment overrides it.
const SEEDS: u64 = 40;

struct Dice(DefaultHasher);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        limit.hash(&mut self.0);
        self.0.finish() as usize % limit
    }

    fn one_in(&mut self, chances: usize) -> bool {
        self.below(chances) == 0
    }
}

struct Authority {
    party: Party,
    name: String,
    parent: Option<usize>,
    is_trusted: bool,
}

/// Generated CAs, their clients with the index of their CA, and lists in random order.
struct Hierarchy {
    authorities: Vec<Authority>,
    clients: Vec<(Party, usize)>,
    lists: Vec<CertificateRevocationList>,
}

impl Hierarchy {
    fn generate(seed: u64) -> Self {
        let mut dice = Dice(DefaultHasher::new());
        seed.hash(&mut dice.0);
        let mut authorities = Vec::<Authority>::new();
        for index in 0..2 + dice.below(4) {
            let parent = (index > 0 && !dice.one_in(4)).then(|| dice.below(index));
            // A CA that has changed its key keeps its name.
            let sibling = authorities.iter().find(|it| it.parent == parent).filter(|_| dice.one_in(2));
            let name = sibling.map_or_else(|| format!("ca {index}"), |it| it.name.clone());
            let is_trusted = match parent {
                Some(parent) => authorities[parent].is_trusted && dice.one_in(2),
                None => index == 0 || !dice.one_in(4),
            };
            let party = Party::new(&name, 1 + index as u64, Kind::Authority, parent.map(|it| &authorities[it].party));
            authorities.push(Authority { party, name, parent, is_trusted });
        }
        let (mut clients, mut lists) = (Vec::new(), Vec::new());
        for (index, authority) in authorities.iter().enumerate() {
            // OpenSSL can't tell the keys of a CA apart without a key identifier, which version 1 lacks.
            let is_unique = authorities.iter().filter(|it| it.name == authority.name).count() == 1;
            // All CAs use the same serial numbers, so a list that is applied to the wrong CA changes the result.
            let serials = [127, 128, 300];
            for serial in serials {
                let is_old = authority.is_trusted && is_unique && dice.one_in(3);
                let kind = if is_old { Kind::Version1Client } else { Kind::Client };
                clients.push((Party::new("client", serial, kind, Some(&authority.party)), index));
            }
            // Unlike OpenSSL, Hermod only warns if the issuer of a trusted intermediate CA has no list.
            let needs_list = index == 0 || authorities.iter().any(|it| it.parent == Some(index) && it.is_trusted);
            let editions = if needs_list || !dice.one_in(6) { 1 + dice.below(3) as u8 } else { 0 };
            for edition in 1..=editions {
                let revoked: Vec<_> = (2..=5).chain(serials).filter(|_| dice.one_in(4)).collect();
                lists.insert(dice.below(lists.len() + 1), authority.party.list(edition, revoked));
            }
        }
        Self { authorities, clients, lists }
    }

    fn trusted(&self) -> Vec<&Party> {
        self.authorities.iter().filter(|it| it.is_trusted).map(|it| &it.party).collect()
    }

    /// Returns the certificates of the intermediate CAs from `issuer` upward.
    fn intermediates(&self, issuer: usize) -> impl Iterator<Item = &Authority> {
        let upward = std::iter::successors(Some(&self.authorities[issuer]), |it| Some(&self.authorities[it.parent?]));
        upward.filter(|it| it.parent.is_some())
    }

    /// Returns for each client whether OpenSSL accepts it.
    fn ask_openssl(&self, directory: &Path) -> Vec<bool> {
        let write = |name: &str, content: String| fs::write(directory.join(name), content).unwrap();
        write("trusted", self.trusted().iter().map(|it| pem(&it.der)).collect());
        write("all", self.authorities.iter().map(|it| pem(&it.party.der)).collect());
        write("lists", self.lists.iter().map(|it| it.pem().unwrap()).collect());
        let names: Vec<_> = (0..self.clients.len()).map(|index| format!("client-{index}")).collect();
        names.iter().zip(&self.clients).for_each(|(name, (client, _))| write(name, pem(&client.der)));
        let options = "verify -trusted trusted -untrusted all -CRLfile lists -crl_check_all -purpose sslclient";
        let output = Command::new("openssl").args(options.split(' ')).args(&names).current_dir(directory).output();
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        names.iter().map(|name| output.contains(&format!("{name}: OK"))).collect()
    }
}

fn pem(der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(Base64::encode_string).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[test]
fn generated_chains_and_lists_are_judged_as_by_openssl() {
    if Command::new("openssl").arg("version").output().is_err() {
        return skipped::because("openssl is not installed");
    }
    let (directory, mut outcomes) = (tempfile::tempdir().unwrap(), [0; 2]);
    let seeds = env::var("SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let hierarchy = Hierarchy::generate(seed);
        let (before, now) = (verifier(&hierarchy.trusted(), &[]), verifier(&hierarchy.trusted(), &hierarchy.lists));
        for ((client, issuer), wanted) in hierarchy.clients.iter().zip(hierarchy.ask_openssl(directory.path())) {
            outcomes[usize::from(wanted)] += 1;
            for sends_trusted in [false, true] {
                let sent = hierarchy.intermediates(*issuer).filter(|it| sends_trusted || !it.is_trusted);
                let sent: Vec<_> = sent.map(|it| it.party.der.clone()).collect();
                let case =
                    format!("seed {seed}, client {} of CA {issuer}, {} intermediates", client.serial, sent.len());
                let result = now.verify_client_cert(&client.der, &sent, UnixTime::now());
                assert_eq!(result.is_ok(), wanted, "{case}: {result:?}");
                // A client that connected before there were lists stays if it is valid, and leaves if it is revoked.
                let is_revoked = result.err() == Some(rustls::CertificateError::Revoked.into());
                if accepts(&before, client, &sent) && (wanted || is_revoked) {
                    assert_eq!(now.has_withdrawn(&client.der, &sent, UnixTime::now()), is_revoked, "{case}");
                }
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > seeds), "too few refused or accepted clients: {outcomes:?}");
}
