//! Certificates of all ports of a node. The node loads them again when their files change, and warns operators before a
//! certificate ends.

use base_files::Validity;
use management::Condition;
use management::model::Alarm;
use management::words;
use mqtt_transport::{ListExpiry, Tls};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{Samples, table};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// Longest time before the end of a certificate at which the alarm begins, in seconds.
const WARN_BEFORE: i64 = 14 * 86_400;
/// Part of its lifetime that a certificate still has when the alarm begins, if that is less than [`WARN_BEFORE`].
/// Programs such as cert-manager renew a certificate when a third of its lifetime is left.
const LIFETIME_PART: i64 = 4;
/// Time between two checks whether a certificate ends.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Number of checks after which the log repeats a warning: once a day.
const REPEAT_AFTER: u32 = 86_400;

/// Certificates of one port.
pub trait PortCertificates: Send + Sync {
    /// Loads the certificates again if their files have changed, and returns whether that was the case. If the new
    /// files can't be used, the old certificates stay in force, and the error is returned only once. Without `force`,
    /// skips files that may still be written.
    fn reload(&self, force: bool) -> Result<bool, String>;

    /// Stores which CAs the port has trusted, so that it still knows them after a restart.
    fn save_authorities(&self) -> std::io::Result<()> {
        Ok(())
    }

    /// Returns the error of the last reload, until the files are corrected.
    fn reload_error(&self) -> Option<String> {
        None
    }

    /// Returns the validity period of the certificate that is in use; of a chain, the one that ends first.
    fn validity(&self) -> Option<Validity>;

    /// Returns the path of the certificate.
    fn cert_file(&self) -> &Path;

    /// Returns the path of the revocation lists, and the list in force that expires first.
    fn first_list_expiry(&self) -> Option<(&Path, ListExpiry)> {
        None
    }
}

impl PortCertificates for Tls {
    fn reload(&self, force: bool) -> Result<bool, String> {
        self.reload(force).map_err(|error| error.to_string())
    }

    fn save_authorities(&self) -> std::io::Result<()> {
        self.save_authorities()
    }

    fn reload_error(&self) -> Option<String> {
        self.reload_error()
    }

    fn validity(&self) -> Option<Validity> {
        self.validity()
    }

    fn cert_file(&self) -> &Path {
        self.cert_file()
    }

    fn first_list_expiry(&self) -> Option<(&Path, ListExpiry)> {
        self.first_list_expiry()
    }
}

/// Certificates of all ports, each with the name or configuration key of its port.
#[derive(Default)]
pub struct Certificates(pub Vec<(String, Arc<dyn PortCertificates>)>);

/// How soon a certificate ends. The number is the value of the metric `hermod_certificate_alarm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Valid = 0,
    EndsSoon = 1,
    Ended = 2,
}

impl Stage {
    fn of(Validity { from, until }: Validity, now: i64) -> Self {
        if now >= until {
            Self::Ended
        } else if until - now <= WARN_BEFORE.min((until - from) / LIFETIME_PART) {
            Self::EndsSoon
        } else {
            Self::Valid
        }
    }
}

fn now_seconds() -> i64 {
    i64::try_from(words::now_millis() / 1000).unwrap_or(i64::MAX)
}

fn date(seconds: i64) -> String {
    words::date(u64::try_from(seconds).unwrap_or_default().saturating_mul(1000))
}

/// The file of a port that an alarm is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Certificate,
    RevocationList,
}

fn certificate_alarm(port: &str, certificates: &dyn PortCertificates, now: i64) -> Option<(Stage, Alarm)> {
    let validity = certificates.validity()?;
    let stage = Stage::of(validity, now);
    let (condition, ends, effect) = match stage {
        Stage::Valid => return None,
        Stage::EndsSoon => (Condition::CertificateExpiring, "ends", "will refuse"),
        Stage::Ended => (Condition::CertificateExpired, "has ended", "refuse"),
    };
    let (file, end) = (certificates.cert_file().display(), date(validity.until));
    let who = if port.starts_with("clusterConfig") { "the other nodes" } else { "clients" };
    let why = format!("the certificate {file} {ends} at {end}: {who} {effect} new connections");
    Some((stage, condition.because(why).of(format!("certificate of {port}"))))
}

/// Returns an alarm if a revocation list of a port has expired by `now`, in seconds since 1970.
fn list_alarm(port: &str, certificates: &dyn PortCertificates, now: i64) -> Option<Alarm> {
    let (file, ListExpiry { issuer, at }) = certificates.first_list_expiry().filter(|(_, list)| list.at <= now)?;
    let why = format!(
        "the revocation list of {issuer:?} in {} expired at {}: certificates revoked since it was issued are accepted",
        file.display(),
        date(at)
    );
    Some(Condition::CrlExpired.because(why).of(format!("revocation list of {port}")))
}

/// Returns the flaws in a port's checks of client certificates, for `hermod config check`.
pub fn trust_warnings(port: &str, tls: &Tls) -> Vec<String> {
    let unchecked = tls.unchecked_authorities().into_iter().map(|name| {
        format!(
            "crlFile has no list from the issuer of the trusted CA {name:?}, so that CA's revocation is not checked"
        )
    });
    let expired = list_alarm(port, tls, now_seconds()).map(|alarm| alarm.why);
    let useless = tls.refuses_all_certificates().then(|| {
        "every client certificate is refused, because each chain in trustCertsFile has a certificate that has expired, \
         is no CA, or lacks the purpose clientAuth; reissue it"
            .to_owned()
    });
    unchecked.chain(expired).chain(useless).map(|why| format!("{port}: {why}")).collect()
}

fn save_authorities(port: &str, certificates: &dyn PortCertificates) {
    if let Err(error) = certificates.save_authorities() {
        warn!(
            port, %error,
            "the CAs of {port} can't be recorded in the data directory, so a restarted node may publish the wills of a \
             removed CA's clients: {error}"
        );
    }
}

impl Certificates {
    /// Stores which CAs the ports trust. Call it once the node owns its data directory.
    pub fn save_authorities(&self) {
        self.0.iter().for_each(|(port, certificates)| save_authorities(port, &**certificates));
    }

    /// Loads the certificates again whose files have changed, and logs the result. Returns whether any were loaded.
    /// Without `force`, skips a port whose files may still be written.
    pub fn reload(&self, force: bool) -> bool {
        let mut has_changed = false;
        for (port, certificates) in &self.0 {
            match certificates.reload(force) {
                Ok(true) => {
                    save_authorities(port, &**certificates);
                    info!(port, "the certificates of {port} were read again; new connections use them");
                    has_changed = true;
                }
                Ok(false) => {}
                Err(error) => warn!(
                    port,
                    error, "the changed certificates of {port} can't be used, so the old ones stay in force: {error}"
                ),
            }
        }
        has_changed
    }

    /// Returns an alarm for each certificate that expires soon or has expired, for each expired revocation list, and
    /// for each port with an invalid file.
    pub fn warnings(&self) -> Vec<Alarm> {
        let invalid = self.0.iter().filter_map(|(port, certificates)| {
            Some(Condition::AccessFileInvalid.because(certificates.reload_error()?).of(format!("TLS files of {port}")))
        });
        self.warnings_at(now_seconds()).into_values().map(|(_, reason)| reason).chain(invalid).collect()
    }

    fn warnings_at(&self, now: i64) -> BTreeMap<(&str, Subject), (Stage, Alarm)> {
        let warnings = self.0.iter().flat_map(|(port, certificates)| {
            let of_certificate = certificate_alarm(port, &**certificates, now).map(|it| (Subject::Certificate, it));
            let of_list =
                list_alarm(port, &**certificates, now).map(|it| (Subject::RevocationList, (Stage::Ended, it)));
            of_certificate.into_iter().chain(of_list).map(|(subject, warning)| ((port.as_str(), subject), warning))
        });
        warnings.collect()
    }

    /// Adds the metrics of the certificates.
    pub fn read(&self, out: &mut Samples) {
        let now = now_seconds();
        for (port, certificates) in &self.0 {
            if let Some(validity) = certificates.validity() {
                out.add(&table::CERTIFICATE_ALARM, &[port], f64::from(Stage::of(validity, now) as u8));
            }
        }
    }

    /// Logs when a certificate ends soon or has ended, and again each day, until `stop` is cancelled.
    pub async fn watch(self: Arc<Self>, stop: CancellationToken) {
        let mut logged: BTreeMap<(&str, Subject), (Stage, u32)> = BTreeMap::new();
        loop {
            let warnings = self.warnings_at(now_seconds());
            logged.retain(|key, _| warnings.contains_key(key));
            for (key @ (port, _), (stage, reason)) in warnings {
                let (before, looks) = logged.entry(key).or_insert((Stage::Valid, 0));
                *looks += 1;
                if *before == stage && *looks < REPEAT_AFTER {
                    continue;
                }
                (*before, *looks) = (stage, 0);
                match stage {
                    Stage::Ended => error!(port, "{port}: {}", reason.why),
                    _ => warn!(port, "{port}: {}", reason.why),
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    struct Fixed(Validity);

    impl PortCertificates for Fixed {
        fn reload(&self, _: bool) -> Result<bool, String> {
            Ok(false)
        }

        fn validity(&self) -> Option<Validity> {
            Some(self.0)
        }

        fn cert_file(&self) -> &Path {
            Path::new("/etc/hermod/node.pem")
        }
    }

    #[test]
    fn the_alarm_begins_two_weeks_before_the_end_and_later_for_short_lives() {
        for (lifetime, alarm_before) in [(3650 * DAY, 14 * DAY), (90 * DAY, 14 * DAY), (8 * DAY, 2 * DAY), (80, 20)] {
            let validity = Validity { from: 0, until: lifetime };
            let stages = [alarm_before + 1, alarm_before, 1, 0].map(|left| Stage::of(validity, lifetime - left));
            assert_eq!(stages, [Stage::Valid, Stage::EndsSoon, Stage::EndsSoon, Stage::Ended], "{lifetime}");
        }
    }

    #[test]
    fn an_alarm_names_the_port_the_file_and_who_is_affected() {
        let validity = Validity { from: 0, until: 90 * DAY };
        let ports = ["clusterConfig.tls", "tlsListener"];
        let all = Certificates(ports.map(|port| (port.to_owned(), Arc::new(Fixed(validity)) as _)).to_vec());
        assert!(all.warnings_at(DAY).is_empty());
        let warnings = all.warnings_at(91 * DAY);
        let (stage, reason) = &warnings[&("clusterConfig.tls", Subject::Certificate)];
        assert_eq!((*stage, reason.what.as_str()), (Stage::Ended, "certificate of clusterConfig.tls"));
        let wanted = "/etc/hermod/node.pem has ended at 1 Apr 1970 00:00 UTC: the other nodes refuse new connections";
        assert!(reason.why.contains(wanted), "{}", reason.why);
        assert!(warnings[&("tlsListener", Subject::Certificate)].1.why.contains("clients refuse new connections"));
    }
}
