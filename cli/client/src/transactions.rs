//! Sends manifests as one transaction, or as several if they are too many for one.

pub mod forecast;
pub mod one_by_one;
pub mod volumes;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io::{IsTerminal, stderr, stdin},
    ops::Range,
};

use clap::Args;
use copepod_api::{
    ClusterLevel, Kind, Status,
    json::{self, set_field},
    projects::ApplySetName,
    releases::{NOT_RECORDED, RELEASE_CONFLICT, ReleaseOrder},
    request::{
        VARIABLES_SOURCE_PREFIX,
        refusals::{TXN_TOO_LARGE, split_refusals},
    },
};
use copepod_base::task;
use http::Method;
use serde_json::{Value, json};

use self::{one_by_one::needs, volumes::DeletedVolumes};
pub use crate::server_limits::APPLY_PATH;
use crate::{
    client::{
        Client, ObjectResult,
        rest_mapper::{self, RestMapper},
    },
    error::{CliError, CliResult, ErrorContext, FailureCause, refused},
    manifests::{
        ManifestInput, ObjectManifest, combine_errors, continuation::is_path, owners::ContinuedProject,
        sources::ManifestSources,
    },
    node_loss,
    output::{field_lines, list, plain, text, with_progress},
    server_limits::ServerLimits,
    streams::terminal,
    targets::{self, label_of},
};

/// The field manager of everything that Copepod applies.
pub const MANAGER: &str = copepod_api::request::managers::CLI_MANAGER;

#[derive(Args, Default)]
pub struct ApplyOptions {
    /// Take ownership of objects that belong to another project or deployment tool
    #[arg(long, alias = "force-conflicts")]
    pub force: bool,
    /// Delete objects that belong to the apply set but are no longer in the manifests
    #[arg(long)]
    prune: bool,
    /// Name of the apply set, the group of objects that are applied and pruned together [default: derived from the path
    /// of the manifests]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    set: Option<String>,
}

impl ApplyOptions {
    pub async fn read(&self, sources: &ManifestSources, namespace: &str) -> CliResult<ManifestInput> {
        let mut input = ManifestInput::read(sources).await?;
        input.set = sources.apply_set(self.set.as_deref(), self.prune, namespace);
        input.is_set_named = self.set.is_some();
        input.prunes = self.prune;
        Ok(input)
    }

    pub fn check_without_transactions(&self) -> CliResult {
        match self.prune || self.set.is_some() {
            true => Err(CliError::new(
                "--prune and --set require a transaction, which this server does not support for these objects",
            )
            .hint(
                "Kubernetes, older versions of Copepod and aggregated APIs have no transactions; nothing was changed",
            )),
            false => Ok(()),
        }
    }
}

pub struct Transactions<'a> {
    client: &'a Client,
    manifests: &'a [ObjectManifest],
    options: &'a ApplyOptions,
    limits: ServerLimits,
    source: String,
    set: Option<String>,
    /// The paths of the files, if the name of the set does not show them.
    set_source: Option<String>,
    may_prune: bool,
    /// Deletions that go with the last manifests.
    deletions: Vec<Value>,
    /// The places of the objects that this command has created before the transaction.
    created: Vec<Value>,
    /// Given up if the server cannot record it.
    release: RefCell<Option<ReleaseOrder>>,
    /// Whether that is an error instead, because only a release can carry out `--pull`.
    requires_release: bool,
    /// The warning about what was given up. It is printed once the server has accepted the manifests.
    loss: RefCell<Option<String>>,
    has_confirmed_remounts: Cell<bool>,
}

/// What an apply has begun.
#[derive(Default)]
pub struct AppliedManifests {
    /// The server's answer without its results, if it was one transaction.
    pub answer: Value,
    /// For the objects that come after a migration: each with what will become of it.
    pub deferred: Vec<(String, String)>,
    /// It was one transaction, and no object has changed.
    pub is_unchanged: bool,
    /// Its release restarts workloads for their new configuration.
    pub restarts: bool,
}

/// What a dry run has found.
pub struct CheckedParts {
    /// The manifests of each transaction. An empty one only prunes.
    parts: Vec<Range<usize>>,
    pub results: Vec<Value>,
}

impl<'a> Transactions<'a> {
    /// `None` if the server has no transactions.
    pub async fn of(
        client: &'a Client,
        manifests: &'a [ObjectManifest],
        sources: &ManifestSources,
        options: &'a ApplyOptions,
        namespace: Option<&str>,
    ) -> CliResult<Option<Transactions<'a>>> {
        let set = sources.apply_set(options.set.as_deref(), options.prune, namespace.unwrap_or(client.namespace()));
        if options.prune && set.is_none() {
            return Err(CliError::new(
                "--prune requires an apply set name, because the manifests are not one directory or file",
            )
            .hint("pass --set NAME, with the same name each time"));
        }
        let Some(limits) = ServerLimits::of(client).await? else { return Ok(None) };
        let source = options.set.clone().unwrap_or_else(|| sources.name());

        // The set of a repository's top directory looks like a name from `--set`.
        let is_name = options.set.is_some() || set.as_deref().is_some_and(|set| !is_path(ApplySetName::parse(set)));
        let set_source = (is_name && limits.level >= ClusterLevel::FOUR).then(|| sources.name_with_depth());

        Ok(Some(Transactions {
            client,
            manifests,
            options,
            limits,
            source,
            set,
            set_source,
            may_prune: true,
            deletions: Vec::new(),
            created: Vec::new(),
            release: RefCell::default(),
            requires_release: false,
            loss: RefCell::default(),
            has_confirmed_remounts: Cell::default(),
        }))
    }

    /// Whether the leader pins pushed images and knows automatic rollback.
    pub fn guards_releases(&self) -> bool {
        self.limits.guards_releases
    }

    fn prunes(&self) -> bool {
        self.options.prune && self.may_prune
    }

    /// Applies the manifests to this project instead of the one of their path.
    pub fn continuing(self, project: Option<&ContinuedProject>) -> Transactions<'a> {
        let Some(project) = project else { return self };
        Transactions { set: Some(project.set.clone()), set_source: None, may_prune: project.may_prune, ..self }
    }

    /// Also deletes these live objects.
    pub fn deleting(self, objects: &[Value]) -> Transactions<'a> {
        let deletion = |object: &Value| {
            let (kind, metadata) =
                (rest_mapper::built_in().find(|kind| object["kind"] == *kind.name)?, &object["metadata"]);
            let mut deletion = targets::place(kind, metadata["namespace"].as_str()?, metadata["name"].as_str()?);
            (deletion["version"], deletion["delete"]) = (json!(kind.version), json!({"uid": metadata["uid"]}));
            Some(deletion)
        };
        Transactions { deletions: objects.iter().filter_map(deletion).collect(), ..self }
    }

    /// Reports these objects as created, although the transaction finds that they exist.
    pub fn having_created(self, manifests: &[&ObjectManifest]) -> Transactions<'a> {
        Transactions { created: manifests.iter().map(|manifest| manifest.place()).collect(), ..self }
    }

    pub fn releasing(self, release: Option<ReleaseOrder>) -> Transactions<'a> {
        let note = release.as_ref().map(|order| &order.note).filter(|note| !note.is_empty());
        let source = note.map_or(self.source.clone(), |note| format!("{VARIABLES_SOURCE_PREFIX}{note})"));
        Transactions { release: release.into(), source, ..self }
    }

    pub fn requiring_release(self, requires_release: bool) -> Transactions<'a> {
        Transactions { requires_release, ..self }
    }

    /// On a terminal, asks before a mount is taken from the PVC that has its data. Scripts get a warning with the results.
    pub async fn confirm_remounts(&self) -> CliResult {
        if !stdin().is_terminal() || !stderr().is_terminal() {
            return Ok(());
        }

        let Some(checked) = self.check().await? else { return Ok(()) };
        let remounts: Vec<&Value> = checked.results.iter().flat_map(|result| list(&result["remounts"])).collect();
        if remounts.is_empty() {
            return Ok(());
        }

        remounts.iter().for_each(|remount| eprintln!("warning: {}", plain(text(remount))));
        let cluster = self.client.cluster().await.to_string();
        let question = task::blocking("question", move || terminal::confirm(cluster, "continue without that data?"));
        if !question.await.context("failed to read the answer")?? {
            return Err(CliError::new("nothing was changed"));
        }
        self.has_confirmed_remounts.set(true);
        Ok(())
    }

    /// Sends all manifests as one transaction, and returns the answer.
    pub async fn send_whole(&self, dry_run: bool) -> CliResult<Value> {
        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();
        match self.send(&all, &(0..all.len()), dry_run).await? {
            Ok(answer) => Ok(answer),
            Err(status) => combine_errors(mistakes(&status, &all), 0).map(|()| Value::Null),
        }
    }

    /// Returns `None`, with nothing changed, if some kind takes no part in transactions.
    pub async fn apply(&self) -> CliResult<Option<AppliedManifests>> {
        self.deleted_volumes().await.warn();
        let whole = 0..self.manifests.len();
        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();
        match self.send(&all, &whole, false).await? {
            Ok(mut answer) => {
                let all = results(json!({"results": json::take(&mut answer, "results")}));
                let restarts = all.iter().any(|result| json::has(result, "restartsFor"));
                let is_unchanged = !all.iter().any(is_change);
                let deferred = self.print(all, false, |change| change).await;
                node_loss::print_warnings(&answer);
                return Ok(Some(AppliedManifests { answer, deferred, is_unchanged, restarts }));
            }
            Err(status) if [TXN_TOO_LARGE, "NotTransactional"].contains(&status.reason()) => (),
            Err(status) => return combine_errors(mistakes(&status, &all), 0).map(|()| None),
        }
        let Some(CheckedParts { parts, .. }) = self.check().await? else { return Ok(None) };
        eprintln!(
            "warning: the manifests exceed one transaction; they were validated, and are applied in {} parts",
            parts.len()
        );
        for part in parts {
            match self.send(&all[part.clone()], &part, false).await? {
                Ok(answer) => drop(self.print(results(answer), false, |change| change).await),
                Err(status) => combine_errors(mistakes(&status, &all[part.clone()]), part.start)?,
            }
        }
        Ok(Some(AppliedManifests::default()))
    }

    pub async fn dry_run(&self) -> CliResult<bool> {
        let Some(checked) = self.check().await? else { return Ok(false) };
        self.print(
            checked.results,
            true,
            |change| if change == "deleted" { "would be deleted" } else { "can be applied" },
        )
        .await;
        self.deleted_volumes().await.print();
        Ok(true)
    }

    /// Sends only the manifests that can lead to the deletion of files, so that it takes one request at any size.
    pub async fn deleted_volumes(&self) -> DeletedVolumes {
        let can_delete = |it: &&ObjectManifest| {
            ["StatefulSet", "PersistentVolume"].contains(&&*it.kind.name) || it.json.contains("\"ephemeral\"")
        };
        let sent: Vec<&ObjectManifest> = self.manifests.iter().filter(can_delete).collect();
        if sent.is_empty() && !self.prunes() {
            return DeletedVolumes::none();
        }
        let n_all = self.manifests.len();
        let is_likely = self.prunes() || sent.iter().any(|it| it.json.contains("\"Delete\""));
        DeletedVolumes::of(self.client, self.body(&sent, &(n_all..n_all), false), is_likely).await
    }

    /// Has the server try everything, in as few transactions as it takes. `None` as `apply` returns false.
    pub async fn check(&self) -> CliResult<Option<CheckedParts>> {
        let n_all = self.manifests.len();
        let mut checked = CheckedParts { parts: Vec::new(), results: Vec::new() };
        let (mut left, mut failures) = (Vec::from_iter(Some(0..n_all)), Vec::new());
        while let Some(part) = left.pop() {
            let mut sent = self.needed_by(&part);
            let n_needed = sent.len();
            sent.extend(&self.manifests[part.clone()]);
            match self.send(&sent, &part, true).await? {
                Ok(answer) => checked.results.extend(results(answer).into_iter().skip(n_needed)),
                Err(status) if status.reason() == "NotTransactional" => return Ok(None),
                Err(status) if status.reason() == TXN_TOO_LARGE && part.len() > 1 => {
                    let middle = part.start + part.len() / 2;
                    left.extend((part.len() == n_all && self.prunes()).then_some(n_all..n_all));
                    left.extend([middle..part.end, part.start..middle]);
                    continue;
                }
                Err(status) => failures.extend(mistakes(&status, &sent)),
            }
            checked.parts.push(part);
        }
        // What several parts need is refused in each.
        let mut told = BTreeSet::new();
        failures.retain(|failure| told.insert(failure.message.clone()));
        combine_errors(failures, 0)?;

        self.warn_of_loss();
        Ok(Some(checked))
    }

    /// What comes before a part, and what its dry run cannot do without.
    fn needed_by(&self, part: &Range<usize>) -> Vec<&'a ObjectManifest> {
        let own = &self.manifests[part.clone()];
        let namespaces: BTreeSet<&str> = own.iter().map(|it| &*it.namespace).collect();
        let definitions: BTreeSet<String> = own.iter().map(|it| it.kind.resource().to_string()).collect();
        let refers = own.iter().any(|it| ["Pod", "RoleBinding", "ClusterRoleBinding"].contains(&&*it.kind.name));
        let is_needed = |other: &&ObjectManifest| match &*other.kind.name {
            "Namespace" => namespaces.contains(&*other.name),
            "CustomResourceDefinition" => definitions.contains(&other.name),
            _ => refers && (other.namespace.is_empty() || namespaces.contains(&*other.namespace)),
        };
        self.manifests[..part.start].iter().take_while(|it| it.is_referred_to()).filter(is_needed).collect()
    }

    /// Sends a transaction. If the server cannot record all of its release, a warning says what will not work. That is
    /// no error, because these manifests could be applied before there were releases.
    async fn send(&self, sent: &[&ObjectManifest], part: &Range<usize>, dry_run: bool) -> CliResult<ObjectResult> {
        loop {
            let mut answer = self.send_once(sent, part, dry_run).await?;
            if let Some(answer) = answer.as_mut().ok().filter(|_| self.has_confirmed_remounts.get()) {
                json::each(answer, "results").for_each(|result| json::remove(result, "remounts"));
            }
            let refusal = answer.as_ref().err().filter(|it| [TXN_TOO_LARGE, NOT_RECORDED].contains(&it.reason()));

            let mut release = self.release.borrow_mut();
            let (Some(refusal), Some(order)) = (refusal, release.as_mut()) else {
                // The dry run of one part does not show that the other parts are accepted.
                if answer.is_ok() && (!dry_run || part.len() == self.manifests.len()) {
                    self.warn_of_loss();
                }
                return Ok(answer);
            };

            let why = refusal.message();
            if refusal.reason() == TXN_TOO_LARGE && !order.source.is_null() {
                *self.loss.borrow_mut() = Some(format!(
                    "the release does not keep the project's files, so `copepod env set` takes effect only with the \
                     next apply: {why}; move large \
                     files into an image"
                ));
                order.source = Value::Null;
            } else if self.requires_release {
                return Err(CliError::new(format!("--pull needs a release, which cannot be recorded: {why}")));
            } else {
                *self.loss.borrow_mut() = Some(format!(
                    "this is applied without a release, so it cannot be rolled back, pins no images from registries, and \
                     may leave pods with old configuration: {why}"
                ));
                *release = None;
            }
        }
    }

    fn warn_of_loss(&self) {
        if let Some(loss) = self.loss.take() {
            eprintln!("warning: {loss}");
        }
    }

    async fn send_once(&self, sent: &[&ObjectManifest], part: &Range<usize>, dry_run: bool) -> CliResult<ObjectResult> {
        let objects_max = self.limits.objects_max;
        let release_bytes_max = self.limits.release_bytes_max.filter(|_| self.release.borrow().is_some());
        let bytes_max = release_bytes_max.unwrap_or(self.limits.bytes_max);
        let too_large = || {
            let why = format!("a transaction is limited to {objects_max} objects and {} MiB", bytes_max >> 20);
            Ok(Err(Status::new(413, TXN_TOO_LARGE, why)))
        };

        if sent.len() > objects_max || sent.iter().map(|it| it.json.len()).sum::<usize>() > bytes_max {
            return too_large();
        }
        let body = self.body(sent, part, dry_run);
        if body.len() > bytes_max {
            return too_large();
        }

        let (doing, n_all) = (if dry_run { "checking" } else { "applying" }, self.manifests.len());
        let doing = || format!("{doing} objects {} to {} of {n_all}", n_all.min(part.start + 1), part.end);
        with_progress(doing, self.client.send(Method::POST, APPLY_PATH, "application/json", body.into())).await
    }

    fn body(&self, sent: &[&ObjectManifest], part: &Range<usize>, dry_run: bool) -> String {
        let mut fields = json!({
            "manager": MANAGER, "force": self.options.force, "dryRun": dry_run, "purpose": {"apply": self.source},
            "set": self.set,
        });
        if let Some(source) = &self.set_source {
            set_field(&mut fields, ["setSource"], json!(source));
        }
        if self.prunes() && (part.is_empty() || part.len() == self.manifests.len()) {
            let keep: Vec<Value> = self.manifests[..part.start].iter().map(ObjectManifest::place).collect();
            fields["prune"] = json!({"keep": keep, "all": self.options.set.is_some()});
        }
        if let Some(release) = self.release.borrow().as_ref().filter(|_| part.len() == self.manifests.len()) {
            fields["release"] = json!(release);
        }
        let is_last = !part.is_empty() && part.end == self.manifests.len();
        body_with(sent, if is_last { &self.deletions } else { &[] }, &fields)
    }

    /// What the server's controllers would make of it, if it is one transaction and the server tells this user.
    pub async fn forecast(&self, checked: &CheckedParts) -> CliResult<ObjectResult> {
        if checked.parts.len() != 1 {
            return Ok(Err(Status::too_large(format!("it takes {} transactions", checked.parts.len()))));
        }
        self.forecast_whole().await
    }

    /// Asks what all manifests would lead to as one transaction.
    pub async fn forecast_whole(&self) -> CliResult<ObjectResult> {
        let body = self.body(&self.manifests.iter().collect::<Vec<_>>(), &(0..self.manifests.len()), false);
        forecast::ask(self.client, body).await
    }

    /// The kinds that results may be of, besides the built-in ones.
    pub async fn kinds(&self) -> Vec<&'static Kind> {
        let mut kinds = kinds_of(self.manifests);
        if self.prunes() {
            kinds.extend(RestMapper::new(self.client).served().await.unwrap_or_default());
        }
        kinds
    }

    /// Returns what comes after a migration, instead of printing it.
    async fn print(&self, results: Vec<Value>, dry_run: bool, told: fn(&str) -> &str) -> Vec<(String, String)> {
        let kinds = self.kinds().await;
        print_warnings(&results, &kinds);
        let mut deferred = Vec::new();
        for result in results.iter().filter(|result| result["change"] != "kept") {
            let change = text(&result["change"]);
            let label = targets::for_stdout(label_of(result, &kinds));
            if self.created.iter().any(|place| is_result_of(result, place)) {
                println!("{label} created");
                continue;
            }

            match result["deferred"] == true && change != "unchanged" && !dry_run {
                true => deferred.push((label, change.to_owned())),
                false => println!("{label} {}", told(change)),
            }
        }
        deferred
    }
}

fn is_result_of(result: &Value, place: &Value) -> bool {
    ["group", "plural", "namespace", "name"].into_iter().all(|field| text(&result[field]) == text(&place[field]))
}

fn is_change(result: &Value) -> bool {
    result["change"] != "unchanged" && result["change"] != "kept"
}

/// What a dry run would change, for people.
pub fn result_lines(answer: &Value, kinds: &[&'static Kind]) -> Vec<String> {
    let changes = list(&answer["results"]).iter().filter(|result| is_change(result));
    let lines = |result: &Value| {
        let change = if result["change"] == "configured" { "changed" } else { text(&result["change"]) };
        [format!("{} would be {change}", label_of(result, kinds))].into_iter().chain(field_lines(&result["fields"]))
    };
    let lines: Vec<String> = changes.flat_map(lines).collect();
    if lines.is_empty() { vec!["no object would change".to_owned()] } else { lines }
}

/// The error for a refusal that is not about a manifest of the client.
pub fn refused_release(status: &Status) -> CliError {
    match status.reason() == RELEASE_CONFLICT {
        true => CliError::new(status.message()).hint("nothing was changed").caused_by(FailureCause::ReleaseConflict),
        false => refused(status),
    }
}

/// The JSON of a transaction with these other fields. Manifests are copied as text.
pub fn body_of(manifests: &[&ObjectManifest], fields: &Value) -> String {
    body_with(manifests, &[], fields)
}

/// The same with further objects behind the manifests, of which there is at least one.
fn body_with(manifests: &[&ObjectManifest], further: &[Value], fields: &Value) -> String {
    let mut body = String::from("{\"objects\":[");
    for (index, manifest) in manifests.iter().enumerate() {
        let mut place = manifest.place();
        set_field(&mut place, ["version"], json!(manifest.kind.version));
        body.extend([if index == 0 { "" } else { "," }, "{\"object\":", &manifest.json, ",", &place.to_string()[1..]]);
    }
    body.extend(further.iter().map(|object| format!(",{object}")));
    body + "]," + &fields.to_string()[1..]
}

/// Each kind once.
pub fn kinds_of(manifests: &[ObjectManifest]) -> Vec<&'static Kind> {
    let mut seen = BTreeSet::new();
    manifests.iter().map(|manifest| manifest.kind).filter(|kind| seen.insert((&kind.group, &kind.plural))).collect()
}

pub fn results(mut answer: Value) -> Vec<Value> {
    if let Value::Array(results) = json::take(&mut answer, "results") { results } else { Vec::new() }
}

/// The server's warnings, each once, what it restarts, and what it does not prune.
pub fn print_warnings(results: &[Value], kinds: &[&'static Kind]) {
    let mut seen = BTreeSet::new();
    for result in results {
        let warnings = list(&result["warnings"]).iter().chain(list(&result["remounts"])).filter_map(Value::as_str);
        for warning in warnings.filter(|warning| seen.insert(*warning)) {
            eprintln!("warning: {warning}");
        }
        let causes: Vec<&str> = list(&result["restartsFor"]).iter().map(text).collect();
        if !causes.is_empty() {
            eprintln!("the change of {} restarts {}", causes.join(", "), targets::for_stdout(label_of(result, kinds)));
        }
        if result["change"] == "kept" {
            let scope = result["namespace"].as_str().filter(|it| !it.is_empty()).map(|it| format!(" -n {it}"));
            let label = targets::for_stdout(label_of(result, kinds));
            eprintln!(
                "{label} is kept; `copepod delete {label}{}` deletes it with its data",
                scope.unwrap_or_default()
            );
        }
    }
}

/// The errors that a refusal stands for, without those that follow from others. There is at least one.
fn mistakes(status: &Status, sent: &[&ObjectManifest]) -> Vec<CliError> {
    let refusals = split_refusals(status);
    if status.reason() == RELEASE_CONFLICT {
        return vec![refused_release(status)];
    }
    if refusals.is_empty() {
        let is_all = status.reason() == "NoMemberLeft";
        let hint = is_all
            .then(|| "nothing was changed; to prune them anyway, pass the name after the colon as --set".to_owned());
        return vec![CliError { hint, ..refused(status) }];
    }
    let mistake = |(place, (index, refusal)): (usize, &(usize, Status))| {
        let Some(manifest) = sent.get(*index) else {
            return Some(CliError::new(format!("an object cannot be pruned: {}", refusal.message())));
        };
        let follows = refusals[..place].iter().any(|(other, _)| needs(manifest, refusal, sent[*other]));
        (!follows).then(|| manifest.refused(refusal))
    };
    refusals.iter().enumerate().filter_map(mistake).collect()
}
