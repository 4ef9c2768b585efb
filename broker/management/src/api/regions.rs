//! HTTP routes that show the regions, and choose the active one.

use super::Role;
use super::openapi::{DELETE, GET, NoQuery, POST, Route};
use crate::ask;
use crate::model::Regions;
use schemars::JsonSchema;
use serde::Deserialize;
use telemetry::audit;

pub(super) fn routes() -> [Route; 7] {
    use Role::{Administer, View};
    let describe = |regions: &Regions| match &regions.active {
        Some(name) => format!("made {name:?} the active region"),
        None => "let the nodes of all regions vote and serve clients".to_owned(),
    };
    let describe_limit = |regions: &Regions| match regions.max_lag_seconds {
        Some(seconds) => format!("limited the lag of the standby regions to {seconds} s"),
        None => "removed the limit for the lag of the standby regions".to_owned(),
    };
    [
        Route::new(GET, "/regions", View, "Shows the regions, and how far each standby is behind").ask(ask::Regions),
        Route::new(POST, "/regions/{name}/switch", Administer, "Moves voters and clients to a region without a loss")
            .change(|OneRegion { name }| ask::SwitchRegion { name: Some(name) }, describe)
            .without_quorum(),
        Route::new(DELETE, "/active-region", Administer, "Lets the nodes of all regions vote and serve clients")
            .change(|_: NoQuery| ask::SwitchRegion { name: None }, describe)
            .without_quorum(),
        Route::new(POST, "/active-region/max-lag", Administer, "Lets the active region stop while a standby lags")
            .change(|MaxLag { seconds }| ask::LimitLag { seconds: Some(seconds) }, describe_limit)
            .without_quorum(),
        Route::new(DELETE, "/active-region/max-lag", Administer, "Lets the active region go on without its standby")
            .change(|_: NoQuery| ask::LimitLag { seconds: None }, describe_limit)
            .without_quorum(),
        Route::new(GET, "/regions/{name}/promotion", View, "Shows what would be missing after a promotion")
            .ask_with(|OneRegion { name }| ask::PromoteRegion { name, is_dry_run: true, term: None }),
        Route::new(POST, "/regions/{name}/promotion", Administer, "Lets a standby region replace the lost active one")
            .act(async |management, caller, ToPromote { name, term }| {
                let question = ask::PromoteRegion { name: name.clone(), is_dry_run: false, term };
                let promotion = management.ask_here(question).await?;
                // Callers repeat the request while the promotion waits, which changes nothing.
                if promotion.has_begun || promotion.obstacles.is_empty() {
                    let step = if promotion.obstacles.is_empty() { "completed" } else { "began" };
                    audit!(management.gate, &caller, {}, "{step} the promotion of the region {name:?}");
                }
                Ok(promotion)
            })
            .without_quorum(),
    ]
}

/// Limit for the lag of the standby regions.
#[derive(Debug, Deserialize, JsonSchema)]
struct MaxLag {
    /// Lag or silence at which the active region stops serving, from 10 to 3600.
    seconds: u64,
}

/// Region to promote.
#[derive(Debug, Deserialize, JsonSchema)]
struct ToPromote {
    /// Value of the label `region` on the nodes of the region.
    name: String,
    /// The `term` of the dry run. The request is refused if another region has been promoted since. Without it, a
    /// repeated request overrides that promotion.
    term: Option<u64>,
}

/// Region to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneRegion {
    /// Value of the label `region` on the nodes of the region.
    name: String,
}
