//! `hermod subscriptions` and `hermod retained`: list the receivers of a topic, and retained messages.

use super::super::ask::confirmed;
use super::table::{Table, shown};
use super::{InTenant, name_last_backup, output, path, read, warn_of};
use crate::CliError;
use clap::Args;
use management::model::{Receivers, RetainedPage, State};
use management::words::{count, size};

/// List the clients that would receive a message on a topic
#[derive(Args, Debug)]
pub struct SubscriptionsArgs {
    /// Topic of the message
    topic: String,
    #[command(flatten)]
    access: InTenant,
}

impl SubscriptionsArgs {
    /// Runs `hermod subscriptions`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, or if the topic has wildcards.
    pub fn run(&self) -> Result<(), CliError> {
        let answer = self.access.node()?.get(&path("/subscriptions", &[("topic", Some(&self.topic))]))?;
        self.access.print(answer, |found: Receivers| {
            warn_of(&found.missing);
            let mut table = Table::new(["client", "filter", "qos", "receives the message"]);
            for it in found.receivers {
                let when = match (it.state, it.qos) {
                    (State::Connected, _) => "at once",
                    (State::Asleep, 0) => "never: the client is disconnected, and QoS 0 is not stored",
                    (State::Asleep, _) => "when the client connects again",
                };
                table.row([it.client_id, it.filter, it.qos.to_string(), when.to_owned()]);
            }
            match (table.is_empty(), found.is_cut) {
                (true, _) => "no client has a matching subscription\n".to_owned(),
                (false, false) => table.to_string(),
                (false, true) => format!("{table}more clients have a matching subscription: the list is cut\n"),
            }
        })
    }
}

/// List or delete retained messages
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod retained 'site/#'
  hermod retained 'site/old/#' --delete")]
pub struct RetainedArgs {
    /// Topic or topic filter
    #[arg(default_value = "#")]
    filter: String,
    /// Delete the matching messages. Subscribers are not notified
    #[arg(long)]
    delete: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Maximum number of rows; 0 shows all
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    access: InTenant,
}

impl RetainedArgs {
    /// Runs `hermod retained`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, or if the filter is invalid.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        if self.delete {
            if self.filter.contains(['+', '#']) {
                name_last_backup(&node);
            }
            let question = format!("Delete all retained messages that match {}?", shown(&self.filter));
            if !self.yes && !confirmed(&question, "--yes")? {
                return output::line("nothing was changed");
            }
            let done = node.delete(&path("/retained", &[("filter", Some(&self.filter))]))?;
            let deleted = count(done["count"].as_u64().unwrap_or(0), "retained message");
            return output::line(format_args!("deleted {deleted}"));
        }
        let (mut left, mut after, mut is_first) =
            (if self.limit == 0 { usize::MAX } else { self.limit }, None::<String>, true);
        loop {
            let limit = left.min(1000).to_string();
            let parameters =
                [("filter", Some(self.filter.as_str())), ("limit", Some(limit.as_str())), ("after", after.as_deref())];
            let answer = node.get(&path("/retained", &parameters))?;
            if self.access.json {
                for message in answer["messages"].as_array().into_iter().flatten() {
                    output::line(message)?;
                }
            }
            let page: RetainedPage = read(answer)?;
            left -= page.messages.len().min(left);
            if !self.access.json {
                let mut table = Table::new(["topic", "qos", "size", "payload"]);
                for it in page.messages {
                    let bytes = size(it.payload.bytes);
                    table.row([it.topic, it.qos.to_string(), bytes, it.payload.to_string()]);
                }
                match (is_first, table.is_empty()) {
                    (true, true) => return output::line("no retained message matches"),
                    (true, false) => output::print(&table)?,
                    (false, _) => output::print(table.without_titles())?,
                }
            }
            is_first = false;
            match page.next {
                _ if output::is_closed() => return Ok(()),
                Some(next) if left > 0 => after = Some(next),
                Some(_) if !self.access.json => return output::line("the list has more rows; see --limit"),
                _ => return Ok(()),
            }
        }
    }
}
