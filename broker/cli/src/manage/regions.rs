//! `hermod region`: shows the regions, and moves the service from one to another.

use super::{Access, Node, escape, output, read};
use crate::CliError;
use crate::ask::confirmed;
use base_types::units;
use clap::{Args, Subcommand};
use management::model::{LastPromotion, Promotion, Regions, later_changes_lost};
use management::words::{count, instant};
use serde_json::Value;
use std::time::{Duration, Instant};

const ASK_EVERY: Duration = Duration::from_millis(250);
/// Time between two lines about the progress.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Time without progress after which a command gives up. The cluster may have to copy a range meanwhile.
const PROGRESS_WITHIN: Duration = Duration::from_secs(300);
/// Time for which a complete switch waits until the standby regions have caught up.
const LAG_WITHIN: Duration = Duration::from_secs(10);

/// Show regions, or switch or fail over to another one
///
/// A node's region is its `region` label in clusterConfig.labels. Only nodes in the active region vote and serve
/// clients. All other regions are standbys that replicate the data.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod region switch east       once, before the first node of a second region joins
  hermod region                   shows how far the standby is behind
  hermod region switch west       planned; loses nothing
  hermod region promote west      east is gone")]
pub struct RegionArgs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    access: Access,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Switch the active region without losing data
    ///
    /// The command waits until all voters have moved to the new region. Nodes elsewhere then disconnect their clients
    /// gradually. The switch continues if you interrupt the command.
    Switch {
        /// Name of the region
        name: String,
    },
    /// Fail over to a standby region when the active one is down or unreachable
    ///
    /// Recently acknowledged messages may be lost. A promotion cannot be undone: when the old region returns, it
    /// archives its data and becomes a standby. The promotion continues if you interrupt the command.
    Promote {
        /// Name of the standby region
        name: String,
        /// Show what would be lost without changing anything
        #[arg(long, conflicts_with = "yes")]
        dry_run: bool,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// Make the active region stop serving while a standby is unreachable or too far behind
    ///
    /// This keeps two regions from serving at once, and limits data loss in a promotion to little more than the given
    /// time. In exchange, a standby outage stops the cluster until you remove the limit. A promotion waits for this
    /// time to pass, then removes the limit.
    MaxLag {
        /// Maximum lag, such as 30s or 5m, or `off`
        #[arg(value_parser = limit)]
        limit: Limit,
    },
    /// Let nodes in all regions vote and serve clients
    Off,
}

#[derive(Clone, Copy, Debug)]
enum Limit {
    Seconds(u64),
    Off,
}

fn limit(text: &str) -> Result<Limit, units::UnitError> {
    if text == "off" { Ok(Limit::Off) } else { units::Unit::Seconds.parse(text).map(Limit::Seconds) }
}

impl RegionArgs {
    /// Runs `hermod region`.
    ///
    /// # Errors
    /// Fails if the asked node can't be reached or refuses the request, or if the cluster makes no progress.
    pub fn run(&self) -> Result<(), CliError> {
        const REGIONS: &str = "/api/v1/regions";
        const MAX_LAG: &str = "/api/v1/active-region/max-lag";
        let api = self.access.node()?;
        match &self.action {
            None => {}
            Some(Action::Off) => drop(api.delete("/api/v1/active-region")?),
            Some(Action::MaxLag { limit: Limit::Off }) => drop(api.delete(MAX_LAG)?),
            Some(Action::MaxLag { limit: Limit::Seconds(seconds) }) => {
                api.post(&format!("{MAX_LAG}?seconds={seconds}"), &Value::Null)?;
            }
            Some(Action::Switch { name }) => {
                api.post(&format!("{REGIONS}/{}/switch", escape(name)), &Value::Null)?;
                self.wait(|| Ok(votes_elsewhere(&read(api.get(REGIONS)?)?)))?;
                let switched = Instant::now();
                self.wait(|| Ok(unknown_lag(&read(api.get(REGIONS)?)?).filter(|_| switched.elapsed() < LAG_WITHIN)))?;
            }
            Some(Action::Promote { name, dry_run, yes }) => return self.promote(&api, name, *dry_run, *yes),
        }
        self.access.print(api.get(REGIONS)?, |regions| render(&regions))
    }

    fn promote(&self, api: &Node, name: &str, is_dry_run: bool, is_confirmed: bool) -> Result<(), CliError> {
        let path = format!("/api/v1/regions/{}/promotion", escape(name));
        let mut answer = api.get(&path)?;
        if is_dry_run {
            return self.access.print(answer, |promotion| loss(name, &promotion));
        }
        let planned: Promotion = read(answer.clone())?;
        let question = format!("{}Should {name} take over?", loss(name, &planned));
        if !is_confirmed && !confirmed(&question, "--yes")? {
            return output::line("nothing was changed");
        }
        let path = planned.term.map(|term| format!("{path}?term={term}")).unwrap_or(path);
        self.wait(|| {
            answer = api.post(&path, &Value::Null)?;
            let Promotion { obstacles, .. } = read(answer.clone())?;
            Ok(obstacles.first().map(|first| match obstacles.len() - 1 {
                0 => first.clone(),
                more => format!("{first} (and {more} more)"),
            }))
        })?;
        self.access.print(answer, |promotion| format!("{name} is the active region now.\n{}", loss(name, &promotion)))
    }

    /// Waits until there is no obstacle any more, and reports the progress.
    fn wait(&self, mut obstacle: impl FnMut() -> Result<Option<String>, CliError>) -> Result<(), CliError> {
        let (mut before, mut changed, mut reported) = (String::new(), Instant::now(), Instant::now());
        while let Some(now) = obstacle()? {
            if now != before {
                (before, changed) = (now, Instant::now());
            } else if changed.elapsed() >= PROGRESS_WITHIN {
                let seconds = PROGRESS_WITHIN.as_secs();
                return Err(CliError::Unfinished(format!(
                    "no progress for {seconds} s: {before}; see `hermod status`, and repeat this command"
                )));
            }
            if !self.access.json && reported.elapsed() >= REPORT_EVERY {
                output::line(format_args!("waiting: {before}"))?;
                reported = Instant::now();
            }
            std::thread::sleep(ASK_EVERY);
        }
        Ok(())
    }
}

/// Returns what is left to do until only the active region votes.
fn votes_elsewhere(Regions { regions, .. }: &Regions) -> Option<String> {
    let other = regions.iter().find(|it| it.has_votes_to_give())?;
    Some(format!("{} still votes in {}", other.name, count(other.votes_in_ranges, "range")))
}

/// Returns which running standby has not reported its lag yet. A switch back to it would be refused.
fn unknown_lag(Regions { regions, .. }: &Regions) -> Option<String> {
    let other = regions.iter().find(|it| it.state == "standby" && it.running > 0 && it.lag_millis.is_none())?;
    Some(format!("{} has not caught up", other.name))
}

fn render(Regions { active, regions, max_lag_seconds, last_promotion, is_promoting, .. }: &Regions) -> String {
    match active {
        Some(name) => {
            let limit = max_lag_seconds
                .map(|limit| format!("{name} stops while a standby is silent or behind for {limit} s\n"));
            let promotion = last_promotion.as_ref().map(|last| describe(last, *is_promoting));
            let regions = regions.iter().map(|region| format!("region {}: {region}\n", region.name));
            regions.chain(limit).chain(promotion).collect()
        }
        None => "the cluster has no active region, so all nodes vote and serve clients\n".to_owned(),
    }
}

fn describe(LastPromotion { region, complete_before_millis, .. }: &LastPromotion, is_in_progress: bool) -> String {
    match complete_before_millis.map(instant) {
        _ if is_in_progress => format!("{region} is being promoted, and accepts no clients yet\n"),
        Some(at) => format!("the last promotion, of {region}, kept everything that was acknowledged before {at}\n"),
        None => format!("the last promotion, of {region}, had no recovery point\n"),
    }
}

/// Returns what is missing after the promotion of a region.
fn loss(name: &str, promotion: &Promotion) -> String {
    let known = match promotion.complete_before_millis {
        Some(at) => format!("{name} has everything that was acknowledged before {}. Later", instant(at)),
        None => format!("A range in {name} was recovered or has never caught up, so there is no recovery point:"),
    };
    let changes = promotion.last_change_millis.map(|at| format!("Note that {}.\n", later_changes_lost(at)));
    format!(
        "{known} messages, subscriptions, sessions, users and bans may be missing. If a replica was over 30 s behind, \
         so may older messages that a shared subscription has passed to another member since. \
         Messages that were under way or delivered since may come again, also with QoS 2.\n{}",
        changes.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_promotion_with_a_recovery_point_has_kept_everything() {
        let claims = |is_promoting, complete_before_millis| {
            let last_promotion = Some(LastPromotion { region: "west".to_owned(), term: 1, complete_before_millis });
            let regions =
                Regions { active: Some("west".to_owned()), is_promoting, last_promotion, ..Regions::default() };
            render(&regions).contains("kept everything")
        };
        assert_eq!([claims(false, Some(1)), claims(true, Some(1)), claims(false, None)], [true, false, false]);
    }
}
