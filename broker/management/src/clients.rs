//! Combines the data of all nodes about clients: each node knows its own connections, and the leader of the session
//! store knows the persistent sessions.

use crate::Ask;
use crate::ask;
use crate::cluster::{Answers, Cluster, ask_all};
use crate::model::{Client, ClientPage, ClientView, EndedSessions, Missing, Order, Part, Search, State};
use crate::{Problem, words};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Value of [`Missing::what`] for sessions in ranges without a leader.
pub(crate) const SESSIONS: &str = "sessions";

const LIMIT: usize = 100;
const LIMIT_MAX: usize = 1000;
/// Maximum duration of a search for clients. After that, it returns the clients that it has found, and the caller can
/// continue from there.
pub(crate) const SEARCH_FOR: Duration = Duration::from_secs(1);

/// Lists clients that match a search, ordered by client id unless the search has another order.
pub(crate) async fn list(cluster: &dyn Cluster, search: &Search) -> Result<ClientPage, Problem> {
    let limit = search.limit.unwrap_or(LIMIT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(Problem::Wrong(format!("limit={limit} must be from 1 to {LIMIT_MAX}")));
    }
    if let Some(order) = search.order {
        return Ok(first(cluster, search, order, limit).await);
    }
    let until = Instant::now() + SEARCH_FOR;
    let mut page = ClientPage { next: search.after.clone(), ..ClientPage::default() };
    loop {
        let rest = Search { after: page.next.take(), limit: Some(limit - page.clients.len()), ..search.clone() };
        let found = look(cluster, &rest).await;
        page.clients.extend(found.clients);
        page.next = found.next;
        // A node may answer again in a later round, but the clients that it lacked before are still missing.
        page.missing
            .extend(found.missing.into_iter().filter(|missing| !page.missing.contains(missing)).collect::<Vec<_>>());
        if page.next.is_none() || page.clients.len() >= limit || Instant::now() >= until {
            break;
        }
    }
    complete(cluster, &mut page).await;
    Ok(page)
}

/// Returns the matching clients with the largest values for an [`Order`], for example those that send the most
/// messages. Each node returns its own top clients, and these lists are merged.
async fn first(cluster: &dyn Cluster, search: &Search, order: Order, limit: usize) -> ClientPage {
    let mut page = look(cluster, &Search { limit: Some(limit), ..search.clone() }).await;
    order.cut(&mut page.clients, limit);
    complete(cluster, &mut page).await;
    page
}

/// Sends a search for clients to all nodes, and combines their results.
async fn look(cluster: &dyn Cluster, search: &Search) -> ClientPage {
    let of_connection = search.node.is_some() || search.mqtt.is_some();
    let (mut parts, mut missing) = (Vec::new(), Vec::new());
    if search.state != Some(State::Asleep) {
        let Answers { all, missing: away } = ask_all(cluster, &ask::Connections(search.clone())).await;
        parts.extend(all.into_iter().map(|(_, part)| part));
        missing = away;
    }
    if search.state != Some(State::Connected) && !of_connection {
        let Answers { all, missing: away } = ask_all(cluster, &ask::Sessions(search.clone())).await;
        if all.iter().all(|(_, part)| !part.leads) {
            missing.push(no_leader());
        } else {
            let searched = all.iter().filter(|(_, part)| part.leads);
            missing.extend(not_searched(searched.map(|(_, part)| &part.elsewhere)));
        }
        parts.extend(all.into_iter().map(|(_, part)| part));
        missing.extend(away.into_iter().filter(|away| !missing.contains(away)).collect::<Vec<_>>());
    }
    // A list with an order is sorted and cut later, because `join` would keep the first client ids.
    let limit = if search.order.is_some() { usize::MAX } else { search.limit.unwrap_or(LIMIT) };
    join(parts, limit, missing)
}

/// Sends a request to end persistent sessions to the leaders of the session store. Returns the clients whose session
/// ended, and a reason if other sessions are kept.
pub(crate) async fn end_sessions(
    cluster: &dyn Cluster,
    question: &impl Ask<Answer = Option<EndedSessions>>,
) -> (BTreeSet<String>, Option<String>) {
    let answers = ask_all(cluster, question).await.all;
    let answers: Vec<EndedSessions> = answers.into_iter().filter_map(|(_, answer)| answer).collect();
    let mut kept = answers.is_empty().then(|| no_leader().why);
    let mut all = BTreeSet::new();
    for answer in answers {
        match answer {
            EndedSessions::All(ended) => all.extend(ended),
            EndedSessions::Partly { ended, why } => {
                all.extend(ended);
                kept = Some(why);
            }
        }
    }
    (all, kept)
}

pub(crate) fn no_leader() -> Missing {
    let why = "the session store has no leader at the moment".to_owned();
    Missing { what: SESSIONS.to_owned(), why }
}

/// Returns the ranges of the session store that no node has searched. Each item has the ranges that one node could not
/// search, because other nodes lead them.
pub(crate) fn not_searched<'a>(elsewhere: impl Iterator<Item = &'a Vec<u64>>) -> Option<Missing> {
    let sets = elsewhere.map(|ranges| ranges.iter().copied().collect::<BTreeSet<_>>());
    let silent = sets.reduce(|a, b| a.intersection(&b).copied().collect())?;
    let names: Vec<String> = silent.iter().map(ToString::to_string).collect();
    let why = match &names[..] {
        [] => return None,
        [one] => format!("the sessions in range {one} are missing, because it has no leader at the moment"),
        _ => {
            let names = words::list(&names);
            format!("the sessions in the ranges {names} are missing, because these have no leader at the moment")
        }
    };
    Some(Missing { what: SESSIONS.to_owned(), why })
}

/// Combines the clients that the nodes found, ordered by client id. If a node stopped its search early at some client
/// id, the list ends at this client id too. The next page begins where the list ends, so a longer list would hide the
/// clients that this node has not searched yet.
fn join(parts: Vec<Part>, limit: usize, missing: Vec<Missing>) -> ClientPage {
    let horizon = parts.iter().filter_map(|part| part.upto.clone()).min();
    let mut clients: BTreeMap<String, Client> = BTreeMap::new();
    for client in parts.into_iter().flat_map(|part| part.clients) {
        if horizon.as_ref().is_none_or(|horizon| client.client_id <= *horizon) {
            merge(clients.entry(client.client_id.clone()).or_default(), client);
        }
    }
    let is_cut = clients.len() > limit;
    let clients: Vec<Client> = clients.into_values().take(limit).collect();
    let last = clients.last().map(|client| client.client_id.clone());
    ClientPage { clients, next: if is_cut { last } else { horizon }, missing }
}

/// Adds the data that another node has about the same client.
fn merge(known: &mut Client, other: Client) {
    let Client { client_id, user, state, connection, session } = other;
    known.client_id = client_id;
    known.user = user.or(known.user.take());
    if state == State::Connected {
        known.state = state;
    }
    // For a moment after a client has moved to another node, both nodes may report a connection. The later one is
    // correct.
    let since = |connection: &Option<crate::model::Connection>| connection.as_ref().map(|it| it.since_millis);
    if since(&connection) > since(&known.connection) {
        known.connection = connection;
    }
    known.session = session.or(known.session.take());
}

/// Requests missing data about the clients that a search found. For example, a search by address finds connections
/// without their sessions.
async fn complete(cluster: &dyn Cluster, page: &mut ClientPage) {
    let is_half = |client: &&mut Client| match (&client.connection, &client.session) {
        (Some(connection), None) => connection.is_persistent,
        (None, Some(session)) => session.is_connected,
        _ => false,
    };
    let mut half: BTreeMap<String, &mut Client> =
        page.clients.iter_mut().filter(is_half).map(|client| (client.client_id.clone(), client)).collect();
    if half.is_empty() {
        return;
    }
    let question = ask::Clients { client_ids: half.keys().cloned().collect() };
    for (_, found) in ask_all(cluster, &question).await.all {
        for client in found {
            if let Some(known) = half.get_mut(&client.client_id) {
                merge(known, client);
            }
        }
    }
}

/// Returns what the nodes know about one client, and which nodes and ranges could not be searched.
pub(crate) async fn find(
    cluster: &dyn Cluster,
    client_id: &str,
    from: u64,
    messages: usize,
) -> (Option<ClientView>, Vec<Missing>) {
    let question = ask::Client { client_id: client_id.to_owned(), from, messages };
    let (known, mut missing) = gather(cluster, &question).await;
    let may_have_session = |Client { session, connection, .. }: &Client| {
        session.is_none() && connection.as_ref().is_none_or(|connection| connection.is_persistent)
    };
    if known.as_ref().is_none_or(|view| may_have_session(&view.client)) {
        // Without a leader of the session store, nobody knows whether the client has a session.
        let sessions = Search { state: Some(State::Asleep), limit: Some(1), ..Search::default() };
        missing.extend(look(cluster, &sessions).await.missing.into_iter().filter(|it| it.what == SESSIONS));
        if missing.is_empty() {
            // The leader may have been elected after the first request.
            return gather(cluster, &question).await;
        }
    }
    (known, missing)
}

/// Asks all nodes about one client, and combines their responses. Also returns the nodes that did not respond.
async fn gather(cluster: &dyn Cluster, question: &ask::Client) -> (Option<ClientView>, Vec<Missing>) {
    let Answers { all, missing } = ask_all(cluster, question).await;
    let mut known: Option<ClientView> = None;
    for found in all.into_iter().filter_map(|(_, found)| found) {
        let view = known.get_or_insert_default();
        merge(&mut view.client, found.client);
        view.subscriptions.extend(found.subscriptions);
        view.will = found.will.or(view.will.take());
        view.expiry_seconds = found.expiry_seconds.or(view.expiry_seconds);
        view.waiting_max = found.waiting_max.or(view.waiting_max);
        view.waiting.extend(found.waiting);
    }
    (known, missing)
}

/// Returns all details of one client.
pub(crate) async fn view(
    cluster: &dyn Cluster,
    client_id: &str,
    from: u64,
    messages: usize,
) -> Result<ClientView, Problem> {
    let (known, missing) = find(cluster, client_id, from, messages).await;
    match known {
        Some(view) => Ok(ClientView { missing, ..view }),
        None if missing.is_empty() => Err(Problem::Absent(format!(
            "there is no client {client_id:?}: it is not connected and has no session; `hermod events --client ID` shows \
            why a client was disconnected or refused"
        ))),
        None => {
            let why = missing.iter().map(|missing| format!("{}: {}", missing.what, missing.why)).collect::<Vec<_>>();
            Err(Problem::Unavailable(format!(
                "the client {client_id:?} was not found, but the search was incomplete: {}",
                why.join("; ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Question;
    use crate::model::{Connection, Session};
    use crate::{AskError, NodeName};
    use async_trait::async_trait;
    use serde_json::{Value, json};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use telemetry::Caller;

    /// Two nodes. The first one finds one client in each search. The second one can't be reached by the first request.
    #[derive(Default)]
    struct Unsteady {
        asked: AtomicUsize,
    }

    #[async_trait]
    impl Cluster for Unsteady {
        fn nodes(&self) -> Vec<NodeName> {
            ["a", "b"].map(|name| NodeName { id: name.into(), name: name.into(), address: name.into() }).into()
        }

        async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
            let Question::Connections(search) = question else { return Ok(json!([])) };
            match (&*node.id, search.after) {
                ("a", None) => Ok(json!(part(vec![connected("1")], Some("1")))),
                ("b", _) if self.asked.fetch_add(1, Ordering::Relaxed) == 0 => Err(AskError::Away("no route".into())),
                _ => Ok(json!(part(Vec::new(), None))),
            }
        }

        async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_list_names_each_node_that_was_missing_in_a_part_of_the_search() {
        let search = Search { state: Some(State::Connected), ..Search::default() };
        let page = list(&Unsteady::default(), &search).await.unwrap();
        assert_eq!((ids(&page), page.next.as_deref()), (vec!["1"], None));
        assert_eq!(page.missing.iter().map(|missing| missing.what.as_str()).collect::<Vec<_>>(), ["node b"]);
    }

    /// A node that becomes the leader of the session store after its first request. The store has the session `pump`.
    #[derive(Default)]
    struct Electing {
        asked: AtomicUsize,
    }

    #[async_trait]
    impl Cluster for Electing {
        fn nodes(&self) -> Vec<NodeName> {
            vec![NodeName { id: "a".into(), name: "a".into(), address: "a".into() }]
        }

        async fn ask(&self, _: &NodeName, question: Question) -> Result<Value, AskError> {
            let leads = self.asked.fetch_add(1, Ordering::Relaxed) > 0;
            let Question::Client { client_id, .. } = question else {
                return Ok(json!(Part { leads, ..Part::default() }));
            };
            let found = ClientView { client: asleep("pump"), ..ClientView::default() };
            Ok(json!((leads && client_id == "pump").then_some(found)))
        }

        async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_session_is_found_although_its_leader_is_elected_during_the_request() {
        assert!(view(&Electing::default(), "pump", 0, 0).await.unwrap().client.session.is_some());
        assert!(matches!(view(&Electing::default(), "valve", 0, 0).await, Err(Problem::Absent(_))));
    }

    fn connected(id: &str) -> Client {
        let connection = Some(Connection { since_millis: 1, ..Connection::default() });
        Client { client_id: id.into(), state: State::Connected, connection, ..Client::default() }
    }

    fn asleep(id: &str) -> Client {
        Client { client_id: id.into(), session: Some(Session::default()), ..Client::default() }
    }

    fn part(clients: Vec<Client>, upto: Option<&str>) -> Part {
        Part { clients, upto: upto.map(str::to_owned), leads: true, elsewhere: Vec::new() }
    }

    fn ids(page: &ClientPage) -> Vec<&str> {
        page.clients.iter().map(|client| client.client_id.as_str()).collect()
    }

    #[test]
    fn a_list_names_the_ranges_without_a_leader() {
        let missing = |elsewhere: &[Vec<u64>]| not_searched(elsewhere.iter()).map(|missing| missing.why);
        assert_eq!(missing(&[vec![8, 9], vec![10, 11]]), None);
        assert_eq!(missing(&[vec![], vec![]]), None, "all sessions are in one range");
        let why = missing(&[vec![8, 9, 11], vec![9, 10, 11], vec![8, 9, 11]]).unwrap();
        assert!(why.contains("in the ranges 9 and 11 are missing"), "{why}");
        assert!(missing(&[vec![8], vec![8]]).unwrap().contains("in range 8 are missing"));
    }

    #[test]
    fn a_page_ends_where_the_first_part_ends() {
        let parts = vec![
            part(vec![connected("b"), connected("d")], None),
            part(vec![asleep("a"), asleep("b"), asleep("c")], Some("c")),
        ];
        let page = join(parts, 10, Vec::new());
        assert_eq!((ids(&page), page.next.as_deref()), (vec!["a", "b", "c"], Some("c")));
        let both = &page.clients[1];
        assert!(both.connection.is_some() && both.session.is_some() && both.state == State::Connected);
    }

    #[test]
    fn a_full_page_goes_on_behind_its_last_client() {
        let parts = vec![part(vec![connected("b"), connected("d")], None), part(vec![asleep("a")], None)];
        let page = join(parts, 2, Vec::new());
        assert_eq!((ids(&page), page.next.as_deref()), (vec!["a", "b"], Some("b")));
    }
}
