//! All kinds of steps, with their options.

use super::faults::FaultKind;
use super::site::Site;
use super::steps::Step;
use super::{
    access, accounting, bridge, clocks, denied_wills, disasters, maintenance, names, regions, revocations, streams,
    tenants,
};
use Theme::{Access, Disasters, Maintenance, Queues, Regions, Streams};
use std::io;

/// Group of actions on which the generator can focus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Theme {
    /// Adding, removing, replacing and restarting nodes.
    Maintenance,
    /// Backups, restores and recoveries.
    Disasters,
    /// Users, API tokens, bans, quotas and tenants.
    Access,
    /// Seeks, retention and restores of streams.
    Streams,
    /// Queues of offline clients and bridges.
    Queues,
    /// Region switches and promotions.
    Regions,
}

/// Name of an option, and its values. The first value is the default.
pub(super) type Choice = (&'static str, &'static [&'static str]);
type Action = fn(&mut Site<'_>) -> io::Result<()>;

#[derive(Debug)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    pub(super) options: &'static [Choice],
    pub(super) effect: Effect,
}

#[derive(Debug)]
pub(super) enum Effect {
    Start,
    Action(Theme, Action),
    Fault(FaultKind),
}

impl Kind {
    pub(super) fn play(&self, site: &mut Site<'_>) -> io::Result<()> {
        match self.effect {
            Effect::Start => streams::begin(site),
            Effect::Action(_, action) => action(site),
            Effect::Fault(kind) => site.schedule(kind),
        }
    }

    pub(super) fn fault(&self) -> Option<FaultKind> {
        if let Effect::Fault(kind) = self.effect { Some(kind) } else { None }
    }
}

impl Step {
    /// Returns whether each node needs a file system of its own.
    pub(super) fn needs_disks(&self) -> bool {
        self.kind.name == "bridge-on-full-disks"
            || self.get("jobs") == "in-power-cut"
            || self.kind.fault().is_some_and(FaultKind::needs_disk)
    }

    /// Returns whether each node needs a listener with mutual TLS.
    pub(super) fn needs_tls(&self) -> bool {
        self.kind.name == "try-hostile-names"
    }

    /// Returns whether the nodes need listeners with their own users and rules.
    pub(super) fn needs_listeners(&self) -> bool {
        matches!(self.get("by"), "listener" | "rewritten-file") || self.needs_authorities()
    }

    /// Returns whether the nodes need a listener that trusts several CAs.
    pub(super) fn needs_authorities(&self) -> bool {
        matches!(self.get("by"), "certificate" | "local-ca")
    }

    /// Returns whether the nodes must accept JWTs that name a tenant.
    pub(super) fn needs_jwts(&self) -> bool {
        self.kind.name == "deny-worker" && !self.is("jobs", "live")
            || self.kind.name == "restore-sessions" && self.is("of", "denied-member")
            || self.kind.name == "deny-will" && self.is("by", "deletion")
    }

    /// Returns whether the nodes must ask an HTTP service.
    pub(super) fn needs_service(&self) -> bool {
        matches!(self.get("by"), "service" | "disconnect")
            || self.get("writes") == "awaiting-service"
            || self.get("of") == "waiting-client"
    }

    /// Returns whether the nodes must have little memory for the queues of clean sessions.
    pub(super) fn needs_little_memory(&self) -> bool {
        self.get("limit") == "memory"
    }

    /// Returns whether the nodes must accept connections slowly.
    pub(super) fn needs_slow_accepts(&self) -> bool {
        self.get("of") == "abandoned-client" && self.is("node", "suspended")
    }
}

/// Ways to run the main command of an action, or the one that its option `command` names; see `commands.rs`.
pub(super) const HOW: Choice = ("how", &["once", "interrupted", "repeated", "twice", "cut-off", "cut-off-and-lost"]);
/// Sabotage that the checker must notice. The generator never draws it.
pub(super) const PLANT: Choice = ("plant", &["none", "empty-restore", "dropped-retained", "minority-acks"]);
const SUBJECT: Choice = ("what", &["user", "token", "ban", "quota"]);
const MAX_LAG: Choice = ("max-lag", &["off", "15s"]);
const FAULT: &[Choice] =
    &[("after", &["0", "1", "2", "5", "10"]), ("lasts", &["5", "1", "3", "25", "60"]), ("victim", &["any", "leader"])];

/// First line of each step list.
pub(super) static CLUSTER: Kind = Kind {
    name: "cluster",
    options: &[
        ("nodes", &["3", "4", "5"]),
        ("start", &["together", "staggered", "single-first", "single-last", "import"]),
        ("balancers", &["default", "bifromq"]),
        ("stream", &["created", "declared", "oversized"]),
        ("quotas", &["no", "yes"]),
        (
            "link",
            &[
                "fast",
                "slow",
                "gossip-cut",
                "stale-node",
                "old-node",
                "late-node",
                "racing-edits",
                "evicted-node",
                "evicted-old-node",
                "evicted-old-admin",
            ],
        ),
        ("http", &["no", "yes"]),
        ("jwt", &["no", "yes"]),
        ("midway", &["nothing", "used-node", "undone-recovery", "evicted-majority", "no-config", "damaged-bans"]),
        PLANT,
    ],
    effect: Effect::Start,
};

pub(super) static KINDS: &[Kind] = &[
    action("wait", Maintenance, maintenance::wait, &[("seconds", &["5", "1", "15"])]),
    action(
        "add-nodes",
        Maintenance,
        maintenance::add_nodes,
        &[("count", &["1", "2"]), ("wait", &["0", "12"]), ("data", &["none", "own", "rules"])],
    ),
    action(
        "remove-nodes",
        Maintenance,
        maintenance::remove_nodes,
        &[("count", &["1", "2"]), ("command", &["drain", "evict"]), HOW],
    ),
    action(
        "replace-disks",
        Maintenance,
        maintenance::replace_disks,
        &[
            ("count", &["1", "2", "3"]),
            ("old", &["stopped", "killed"]),
            ("name", &["same", "new"]),
            ("address", &["same", "new"]),
        ],
    ),
    action("rolling-restart", Maintenance, maintenance::rolling_restart, &[("drain", &["no", "yes"])]),
    action(
        "restart-only-seed",
        Maintenance,
        maintenance::restart_only_seed,
        &[("disk", &["kept", "empty"]), ("gap", &["12", "0"])],
    ),
    action("restart-all", Maintenance, maintenance::restart_all, &[("gap", &["0", "2", "10"])]),
    action("skew-clock", Maintenance, clocks::skew, &[("by", &["ahead", "behind"])]),
    action("ask-without-tcp", Maintenance, maintenance::ask_without_tcp, &[]),
    action("rebalance", Maintenance, maintenance::rebalance, &[HOW]),
    action("backup", Disasters, disasters::back_up, &[HOW]),
    action(
        "restore-sessions",
        Disasters,
        disasters::restore_sessions,
        &[("of", &["clients", "group", "denied-member", "survivors"]), HOW],
    ),
    action(
        "restore-cluster",
        Disasters,
        disasters::restore_cluster,
        &[("nodes", &["3", "4", "5"]), ("await", &["yes", "no"]), HOW],
    ),
    action(
        "recover",
        Disasters,
        disasters::recover,
        &[
            ("old", &["returns", "gone", "diverged", "outdated", "unrecovered"]),
            (
                "writes",
                &[
                    "nothing",
                    "deleted-tenant",
                    "deleted-stream",
                    "subscribe",
                    "unsubscribe",
                    "routes",
                    "wills",
                    "shared-routes",
                    "banned",
                ],
            ),
            HOW,
        ],
    ),
    action(
        "recover-one-store",
        Disasters,
        disasters::recover_one_store,
        &[("store", &["dist", "inbox", "retain"]), ("missed", &["subscription", "departure", "deletion"])],
    ),
    action("add-access", Access, access::add, &[SUBJECT, HOW]),
    action("remove-access", Access, access::remove, &[SUBJECT, ("added", &["committed", "pending"]), HOW]),
    action("change-password", Access, access::change_password, &[("meanwhile", &["nothing", "remove"])]),
    action(
        "reuse-name",
        Access,
        access::reuse_name,
        &[
            (
                "of",
                &[
                    "user",
                    "client",
                    "abandoned-client",
                    "waiting-client",
                    "connected-client",
                    "imported-client",
                    "tenant",
                    "restored-tenant",
                ],
            ),
            ("node", &["cut-off", "suspended"]),
        ],
    ),
    action(
        "grant-while-away",
        Access,
        access::grant_while_away,
        &[("by", &["rules", "adoption", "return", "settings"])],
    ),
    action(
        "revoke-while-cut-off",
        Access,
        revocations::while_cut_off,
        &[
            ("reads", &["queue", "stream", "retained", "api"]),
            (
                "writes",
                &[
                    "nothing",
                    "retained",
                    "in-flight",
                    "awaiting-service",
                    "deletion",
                    "clean-start",
                    "token",
                    "token-removal",
                    "lifted-ban",
                ],
            ),
        ],
    ),
    action(
        "deny-subscription",
        Access,
        revocations::deny_subscription,
        &[(
            "by",
            &[
                "rules",
                "service",
                "rules-after-crash",
                "rules-before-restore",
                "rewritten-file",
                "unsubscribe",
                "overtaken-unsubscribe",
                "overtaken-subscribe",
                "abandoned-subscribe",
                "replaced-filter",
                "narrowed-rules",
            ],
        )],
    ),
    action(
        "deny-will",
        Access,
        denied_wills::play,
        &[("by", &["rules", "disconnect", "ban", "listener", "certificate", "gateway", "deletion", "local-ca"])],
    ),
    action("remove-worker", Access, revocations::remove_worker, &[("by", &["user", "session-end"])]),
    action(
        "deny-worker",
        Access,
        revocations::deny_worker,
        &[(
            "jobs",
            &["live", "queued", "in-power-cut", "at-renewal", "at-qos-0", "before-crash", "retried", "past-clean"],
        )],
    ),
    action("try-hostile-names", Access, names::probe, &[]),
    action(
        "move-tenant",
        Access,
        tenants::export_delete_restore,
        &[("command", &["restore", "delete"]), ("deleted", &["idle", "in-restore"]), HOW],
    ),
    action("seek-stream", Streams, streams::seek, &[("to", &["first", "now"]), HOW]),
    action("fill-stream", Streams, streams::fill, &[("quota", &["ample", "tight"])]),
    action(
        "restore-stream",
        Streams,
        streams::restore,
        &[("pipe", &["whole", "broken"]), ("command", &["create", "delete"]), ("names", &["short", "long"]), HOW],
    ),
    action(
        "fill-queue",
        Queues,
        accounting::fill_queue,
        &[("limit", &["kept", "raised", "lowered", "memory"]), ("then", &["nothing", "upgrade-check"])],
    ),
    action("restart-with-own-rules", Queues, accounting::restart_with_own_rules, &[]),
    action(
        "leave-group",
        Queues,
        accounting::leave_group,
        &[("qos", &["1", "2"]), ("jobs", &["queued", "retried", "after-crash"])],
    ),
    action(
        "bridge",
        Queues,
        bridge::queue_messages,
        &[("mqtt", &["5.0", "3.1.1"]), ("message", &["fits", "oversized", "repeated"]), HOW],
    ),
    action("bridge-on-full-disks", Queues, bridge::reconnect_on_full_disks, &[]),
    action("bridge-over-quota", Queues, bridge::drain_over_quota, &[("mqtt", &["3.1.1", "5.0"])]),
    action(
        "switch-region",
        Regions,
        regions::switch,
        &[("during", &["nothing", "split", "outage"]), MAX_LAG, ("command", &["switch", "max-lag"]), HOW],
    ),
    action(
        "promote-region",
        Regions,
        regions::promote,
        &[
            ("loss", &["killed", "cut", "cut-in-switch"]),
            ("old", &["returns", "gone"]),
            ("during", &["nothing", "split", "handover", "partition"]),
            MAX_LAG,
            HOW,
        ],
    ),
    fault("kill", FaultKind::Kill),
    fault("power-cut", FaultKind::PowerCut),
    fault("hang", FaultKind::Hang),
    fault("isolate", FaultKind::Isolation),
    fault("cut-link", FaultKind::CutLink),
    fault("full-disk", FaultKind::FullDisk),
    fault("nearly-full-disk", FaultKind::NearlyFullDisk),
    fault("slow-disk", FaultKind::SlowDisk),
];

const fn action(name: &'static str, theme: Theme, action: Action, options: &'static [Choice]) -> Kind {
    Kind { name, options, effect: Effect::Action(theme, action) }
}

const fn fault(name: &'static str, kind: FaultKind) -> Kind {
    Kind { name, options: FAULT, effect: Effect::Fault(kind) }
}
