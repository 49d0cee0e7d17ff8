//! The steps of a sequence, which both the model and the product take.

use std::collections::BTreeMap;

pub(super) const SERVICES: [&str; 2] = ["web", "worker"];
pub(super) const WEB: usize = 0;
pub(super) const WORKER: usize = 1;

/// Production's `.env`, which is stored in the cluster before the first apply.
pub(super) const PRODUCTION: [(&str, &str); 3] = [("GREETING", "hello"), ("QUEUE", "orders"), ("WORKERS", "1")];

/// The untracked override file. Like the names of shell variables, its name can appear in an announcement.
pub(super) const OVERRIDE: &str = "compose.override.yaml";

pub(super) type ModelVariables = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum TeamStep {
    Apply {
        by: TeamMember,
        checkout: TeamCheckout,
        pull: bool,
        /// The version of `web` that `--build` builds.
        build: Option<usize>,
        fault: Option<Fault>,
    },
    EnvSet {
        name: &'static str,
        value: usize,
        fault: Option<Fault>,
    },
    /// Returns to the release that was live after an earlier step. Without `--to`, the product must choose that one.
    Rollback {
        to_step: usize,
        passes_to: bool,
    },
    /// Returns to the files and images that were live after an earlier step, with `--keep-variables`.
    RollbackCode {
        to_step: usize,
    },
    Kubectl {
        service: usize,
        edit: Edit,
        value: usize,
    },
    MoveTag(&'static str),
    Scale {
        service: usize,
        replicas: usize,
    },
    LosePods(usize),
    /// A container of `web` exits twice with 0, and once with 1.
    ExitsAndOneCrash,
}

/// Each has its own folder. Ada has production's original `.env`, Bob one for development, and CI none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum TeamMember {
    Ada,
    Bob,
    Ci,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct TeamCheckout {
    /// The variable `TAG` of the shell.
    pub tag: Option<&'static str>,
    /// A value that is written in the Compose file.
    pub log: &'static str,
    /// Whether the folder has `OVERRIDE`, which gives `worker` the variable `TRACE`.
    pub has_override: bool,
    /// `MODE` in an env file of `web` that Git tracks.
    pub tracked: Option<&'static str>,
    /// `TOKEN` in an untracked env file of `web`. Unlike `.env`, that file is not stored in the cluster.
    pub untracked: Option<&'static str>,
    /// The variable `REGION` of the shell, which `worker` refers to with a default.
    pub shell: Option<&'static str>,
}

/// Why a release does not stay live. `env set` has only the first two.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The new pods of `web` crash immediately.
    AtStart,
    /// They crash after the rollout.
    OnceLive,
    /// The Compose file has a migration, which fails.
    Migration,
    /// The server refuses the request, because it is not based on the live release.
    Overtaken,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Edit {
    Image,
    Variable(&'static str),
    /// A key in the Secret of the service's environment.
    Secret(&'static str),
}
