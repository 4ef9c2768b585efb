//! Searches the clients of all tenants: for the busiest ones, and for the tenant of a client that a command has missed.

use crate::cluster::ask_all;
use crate::model::{BanKind, Banned, Order, Search, TenantClient, TopClients};
use crate::words::{DEFAULT_TENANT, exists_in};
use crate::{Management, Problem, ask, clients};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of other tenants that an answer names.
const NAMED_MAX: usize = 10;
/// Maximum number of tenants whose busiest clients are requested at the same time.
const AT_ONCE: usize = 8;

impl Management {
    /// Finds the clients that a ban would hit, and other tenants that have such a client.
    pub(crate) async fn hits(&self, kind: BanKind, value: &str) -> Banned {
        let answers = ask_all(&*self.whole, &ask::ClientsByTenant { kind, value: value.to_owned() }).await;
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for (tenant, count) in answers.all.into_iter().flat_map(|(_, counts)| counts) {
            *counts.entry(tenant).or_default() += count;
        }
        let own = match kind {
            BanKind::Address if !self.is_confined => Some(counts.values().sum()),
            _ => counts.remove(self.tenant().unwrap_or(DEFAULT_TENANT)),
        };
        let names_others = own.is_none() && !self.is_confined;
        Banned {
            count: 1,
            clients: Some(own.unwrap_or(0)).filter(|hit| *hit > 0 || answers.missing.is_empty()),
            other_tenants: counts.into_keys().filter(|_| names_others).take(NAMED_MAX).collect(),
        }
    }

    /// Adds the tenants in which a client exists to the message that the tenant of the request has no such client.
    pub(crate) async fn or_elsewhere<T>(&self, client: &str, result: Result<T, Problem>) -> Result<T, Problem> {
        match result {
            Err(Problem::Absent(why)) if !self.is_confined => {
                let tenants = self.hits(BanKind::Client, client).await.other_tenants;
                Err(Problem::Absent(why + &exists_in(&tenants)))
            }
            result => result,
        }
    }

    /// Returns the busiest clients of the tenant of the request, or of all tenants if it names none.
    pub(crate) async fn top(&self, order: Order, limit: usize) -> Result<TopClients, Problem> {
        let search = Search { order: Some(order), limit: Some(limit), ..Search::default() };
        let page = clients::list(&*self.cluster, &search).await?;
        let clients = page.clients.into_iter().map(|client| TenantClient { tenant: None, client }).collect();
        let mut top = TopClients { clients, next: None, missing: page.missing };
        if self.tenant().is_some() {
            return Ok(top);
        }
        let busiest = ask_all(&*self.whole, &ask::BusiestTenants { order, limit }).await.all;
        let mut others: BTreeSet<String> = busiest.into_iter().flat_map(|(_, tenants)| tenants).collect();
        others.remove(DEFAULT_TENANT);
        let ask = |tenant: String| {
            let (management, search) = (self.of_tenant(tenant.clone(), false), search.clone());
            async move { (tenant, clients::list(&*management.cluster, &search).await) }
        };
        let mut pages = stream::iter(others).map(ask).buffered(AT_ONCE);
        while let Some((tenant, page)) = pages.next().await {
            let page = page?;
            let with_tenant = |client| TenantClient { tenant: Some(tenant.clone()), client };
            top.clients.extend(page.clients.into_iter().map(with_tenant));
            top.clients.sort_by(|a, b| order.of(&b.client).total_cmp(&order.of(&a.client)));
            top.clients.truncate(limit);
            for missing in page.missing {
                if !top.missing.contains(&missing) {
                    top.missing.push(missing);
                }
            }
        }
        Ok(top)
    }
}
