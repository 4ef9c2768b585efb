//! Searches the clients of all tenants: for a list, for the busiest ones, and for the tenant of a client that a command
//! has missed.

use crate::cluster::ask_all;
use crate::model::{BanKind, Banned, ClientPage, Order, Search, TenantClient, TopClients};
use crate::words::{DEFAULT_TENANT, exists_in};
use crate::{Management, Problem, ask, clients};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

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
            ..Banned::default()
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

    /// Returns the tenants other than the default one that have clients or sessions; none if the request names a
    /// tenant.
    async fn other_tenants(&self) -> Result<BTreeSet<String>, Problem> {
        if self.tenant().is_some() || !self.ask_here(ask::HasTenants).await? {
            return Ok(BTreeSet::new());
        }
        let in_use = self.ask_here(ask::Tenants).await?.into_iter().filter(|it| it.clients + it.sessions > 0);
        Ok(in_use.map(|tenant| tenant.name).filter(|name| name != DEFAULT_TENANT).collect())
    }

    /// Lists clients of the tenant of the request, or of all tenants if it names none: the default one, and then the
    /// others by name. The list begins in the tenant `from`, which is empty for the first one. Also returns the values
    /// of `from` and [`Search::after`] for the next page.
    pub(crate) async fn clients(
        &self,
        search: Search,
        from: &str,
    ) -> Result<(TopClients, Option<(String, String)>), Problem> {
        let limit = search.limit.unwrap_or(1);
        if let Some(order) = search.order {
            return Ok((self.busiest(&search, order, limit).await?, None));
        }
        let (mut found, until) = (TopClients::default(), Instant::now() + clients::SEARCH_FOR);
        let tenants = [String::new()].into_iter().chain(self.other_tenants().await?);
        for tenant in tenants.skip_while(|tenant| tenant.as_str() < from) {
            let after = search.after.clone().filter(|_| tenant == from);
            if tenant != from && (found.clients.len() >= limit || Instant::now() >= until) {
                return Ok((found, Some((tenant, String::new()))));
            }
            let rest = Search { after, limit: Some(limit - found.clients.len()), ..search.clone() };
            let other = Some(tenant.clone()).filter(|tenant| !tenant.is_empty());
            let of_other = other.clone().map(|tenant| self.of_tenant(tenant, false));
            let mut page = clients::list(&*of_other.as_deref().unwrap_or(self).cluster, &rest).await?;
            let next = page.next.take();
            add(&mut found, other, page);
            if let Some(after) = next {
                return Ok((found, Some((tenant, after))));
            }
        }
        Ok((found, None))
    }

    /// Returns the busiest clients of the tenant of the request, or of all tenants if it names none.
    pub(crate) async fn top(&self, order: Order, limit: usize) -> Result<TopClients, Problem> {
        self.busiest(&Search { order: Some(order), limit: Some(limit), ..Search::default() }, order, limit).await
    }

    async fn busiest(&self, search: &Search, order: Order, limit: usize) -> Result<TopClients, Problem> {
        let mut top = TopClients::default();
        add(&mut top, None, clients::list(&*self.cluster, search).await?);
        let is_filtered = [&search.search, &search.node, &search.mqtt].iter().any(|it| it.is_some());
        let others = if self.tenant().is_some() || is_filtered || search.state.is_some() {
            self.other_tenants().await?
        } else {
            let busiest = ask_all(&*self.whole, &ask::BusiestTenants { order, limit }).await.all;
            busiest.into_iter().flat_map(|(_, tenants)| tenants).filter(|name| name != DEFAULT_TENANT).collect()
        };
        let ask = |tenant: String| {
            let (management, search) = (self.of_tenant(tenant.clone(), false), search.clone());
            async move { (tenant, clients::list(&*management.cluster, &search).await) }
        };
        let mut pages = stream::iter(others).map(ask).buffered(AT_ONCE);
        while let Some((tenant, page)) = pages.next().await {
            add(&mut top, Some(tenant), page?);
            top.clients.sort_by(|a, b| order.of(&b.client).total_cmp(&order.of(&a.client)));
            top.clients.truncate(limit);
        }
        Ok(top)
    }
}

fn add(all: &mut TopClients, tenant: Option<String>, page: ClientPage) {
    all.clients.extend(page.clients.into_iter().map(|client| TenantClient { tenant: tenant.clone(), client }));
    for missing in page.missing {
        if !all.missing.contains(&missing) {
            all.missing.push(missing);
        }
    }
}
