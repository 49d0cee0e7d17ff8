//! Sends manifests as one transaction, or as several if they are too many for one.

pub mod forecast;
pub mod one_by_one;

use std::{cell::RefCell, collections::BTreeSet, ops::Range};

use copepod_api::{
    Gate, Kind, Status, StatusResult,
    pulled_images::TagRefresh,
    releases::{NOT_RECORDED, RELEASE_CONFLICT, RELEASE_OF, ReleaseOrder},
    request::refusals::{TXN_TOO_LARGE, split_refusals},
    transactions::{AppliedChange, ApplyRequest, ApplyResponse, ApplyResult, ObjectPlace, ServerLimits},
};
use copepod_project::{manifest::ObjectManifest, plan::DeployPlan};
use serde_json::Value;

use self::{forecast::ForecastResult, one_by_one::needs};
use super::releases;
use crate::{
    cluster::targets::{self, label_at},
    connection::{Client, rest_mapper::RestMapper, transactions::encode},
    error::{CliError, CliResult, FailureCause, combine_errors, refused},
    manifests::refusal_of,
    output::{ROUTINE_LINES_MAX, field_lines, plain, with_progress},
};

/// The field manager of everything that Copepod applies.
pub const MANAGER: &str = copepod_api::request::managers::CLI_MANAGER;

pub struct Transactions<'a> {
    client: &'a Client,
    manifests: &'a [ObjectManifest],
    /// The planned request, without the manifests.
    request: &'a ApplyRequest<ObjectManifest>,
    limits: ServerLimits,
    /// The places of the objects that this command has created before the transaction.
    created: Vec<ObjectPlace>,
    /// Given up if the server cannot record it.
    release: RefCell<Option<ReleaseOrder>>,
    /// Whether that is an error instead, because only a release can carry out `--pull`.
    requires_release: bool,
    /// The warning about what was given up. It is printed once the server has accepted the manifests.
    loss: RefCell<Option<String>>,
}

/// What an apply has begun.
#[derive(Default)]
pub struct AppliedManifests {
    /// This is empty unless it was one transaction.
    pub response: ApplyResponse,
    /// For the objects that come after a migration: each with what will become of it.
    pub deferred: Vec<(String, String)>,
    /// It was one transaction, and no object has changed.
    pub is_unchanged: bool,
}

/// What a dry run has found.
pub struct CheckedParts {
    /// The manifests of each transaction. An empty one only prunes.
    parts: Vec<Range<usize>>,
    pub results: Vec<ApplyResult>,
}

impl<'a> Transactions<'a> {
    /// `None` if the server has no transactions.
    pub async fn of(client: &'a Client, plan: &'a DeployPlan) -> CliResult<Option<Transactions<'a>>> {
        let Some(limits) = client.limits().await? else { return Ok(None) };
        Ok(Some(Transactions {
            client,
            manifests: &plan.manifests,
            request: &plan.request,
            limits,
            created: Vec::new(),
            release: plan.request.release.clone().into(),
            requires_release: plan.images.refresh == TagRefresh::All,
            loss: RefCell::default(),
        }))
    }

    /// Returns whether a release will be recorded, as far as the requests so far have shown.
    pub fn has_release(&self) -> bool {
        self.release.borrow().is_some()
    }

    fn prunes(&self) -> bool {
        self.request.prune.is_some()
    }

    /// Reports these objects as created, although the transaction finds that they exist.
    pub fn having_created(self, manifests: &[&ObjectManifest]) -> Transactions<'a> {
        Transactions { created: manifests.iter().map(|manifest| manifest.place()).collect(), ..self }
    }

    /// Sends all manifests as one transaction, and returns the answer.
    pub async fn send_whole(&self, dry_run: bool) -> CliResult<ApplyResponse> {
        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();
        match self.send(&all, &(0..all.len()), dry_run).await? {
            Ok(answer) => Ok(answer),
            Err(status) => combine_errors(mistakes(&status, &all), 0).map(|()| ApplyResponse::default()),
        }
    }

    /// Returns `None`, with nothing changed, if some kind takes no part in transactions.
    pub async fn apply(&self) -> CliResult<Option<AppliedManifests>> {
        let whole = 0..self.manifests.len();
        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();
        match self.send(&all, &whole, false).await? {
            Ok(response) => return Ok(Some(self.report(response).await)),
            Err(status) if [TXN_TOO_LARGE, "NotTransactional"].contains(&status.reason()) => (),
            Err(status) => return combine_errors(mistakes(&status, &all), 0).map(|()| None),
        }
        let Some(CheckedParts { parts, .. }) = self.check().await? else { return Ok(None) };
        eprintln!(
            "warning: the manifests exceed one transaction; they were validated, and are applied in {} parts",
            parts.len()
        );
        for part in parts {
            let answer = self.send(&all[part.clone()], &part, false).await;
            if answer.is_err() && part.start > 0 {
                eprintln!("warning: the objects listed above were applied; this error is about the rest");
            }
            match answer? {
                Ok(answer) => drop(self.print(&answer.results, false).await),
                Err(status) => combine_errors(mistakes(&status, &all[part.clone()]), part.start)?,
            }
        }
        Ok(Some(AppliedManifests::default()))
    }

    /// Returns `None`, with nothing changed, unless everything can be one transaction with its complete release.
    pub async fn apply_as_release(&self) -> CliResult<Option<AppliedManifests>> {
        if !self.has_release() {
            return Ok(None);
        }

        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();
        match self.send_once(&all, &(0..all.len()), false).await? {
            Ok(response) => Ok(Some(self.report(response).await)),
            Err(status) if [TXN_TOO_LARGE, NOT_RECORDED, "NotTransactional"].contains(&status.reason()) => Ok(None),
            Err(status) => combine_errors(mistakes(&status, &all), 0).map(|()| None),
        }
    }

    /// Prints the response to a transaction with all manifests.
    async fn report(&self, response: ApplyResponse) -> AppliedManifests {
        let is_unchanged = !response.results.iter().any(ApplyResult::is_change);
        let deferred = self.print(&response.results, false).await;
        response.loss_warnings.iter().for_each(|warning| eprintln!("warning: {}", plain(warning)));
        AppliedManifests { response, deferred, is_unchanged }
    }

    pub async fn dry_run(&self) -> CliResult<bool> {
        let Some(checked) = self.check().await? else { return Ok(false) };
        self.print(&checked.results, true).await;
        Ok(true)
    }

    /// Has the server try and review everything, in as few transactions as it takes. `None` as `apply` returns false.
    pub async fn check(&self) -> CliResult<Option<CheckedParts>> {
        let n_all = self.manifests.len();
        let mut checked = CheckedParts { parts: Vec::new(), results: Vec::new() };
        let (mut left, mut failures) = (Vec::from_iter(Some(0..n_all)), Vec::new());
        while let Some(part) = left.pop() {
            let mut sent = self.needed_by(&part);
            let n_needed = sent.len();
            sent.extend(&self.manifests[part.clone()]);
            match self.send(&sent, &part, true).await? {
                Ok(answer) => checked.results.extend(answer.results.into_iter().skip(n_needed)),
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
    /// an error only if the apply depends on its release, or the project's next rollback would skip it.
    async fn send(
        &self,
        sent: &[&ObjectManifest],
        part: &Range<usize>,
        dry_run: bool,
    ) -> CliResult<StatusResult<ApplyResponse>> {
        loop {
            let answer = self.send_once(sent, part, dry_run).await?;
            let refusal = answer.as_ref().err().filter(|it| [TXN_TOO_LARGE, NOT_RECORDED].contains(&it.reason()));

            let Some((refusal, order)) = refusal.and_then(|refusal| Some((refusal, self.release.take()?))) else {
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
                     next apply, and that needs all of its -f, --env-file and --profile flags: {why}; move large \
                     files into an image"
                ));
                self.release.replace(Some(ReleaseOrder { source: Value::Null, ..order }));
            } else if self.requires_release {
                return Err(CliError::new(format!("--pull needs a release, which cannot be recorded: {why}")));
            } else if !dry_run && !order.built.is_empty() {
                // Without the release, the workloads would get the previous images.
                return Err(CliError::new(format!("the release of the built images cannot be recorded: {why}"))
                    .hint("run the command again"));
            } else {
                self.check_first_release(&order, why).await?;
                *self.loss.borrow_mut() = Some(format!(
                    "this is applied without a release, so it cannot be rolled back, pins no images from registries, and \
                     may leave pods with old configuration: {why}"
                ));
            }
        }
    }

    /// Fails if the project has releases. Single files are exempt, because a stuck migration may need them.
    async fn check_first_release(&self, order: &ReleaseOrder, why: &str) -> CliResult {
        let history = releases::history(self.client, &order.namespace, &order.project).await?.unwrap_or_default();
        if order.partial || history.all().is_empty() {
            return Ok(());
        }

        let ReleaseOrder { project, namespace, .. } = order;
        let hint = format!(
            "nothing was changed; a release needs the role `edit` in the namespace {namespace}, and room in its quotas. \
             A project that has outgrown releases can give up its history with `copepod delete releases -l \
             {RELEASE_OF}={project} -n {namespace}`"
        );

        let project = history.shown_name();
        Err(CliError::new(format!("a rollback of {project} would skip this apply, which cannot be a release: {why}"))
            .hint(hint))
    }

    fn warn_of_loss(&self) {
        if let Some(loss) = self.loss.take() {
            eprintln!("warning: {loss}");
        }
    }

    async fn send_once(
        &self,
        sent: &[&ObjectManifest],
        part: &Range<usize>,
        dry_run: bool,
    ) -> CliResult<StatusResult<ApplyResponse>> {
        let objects_max = self.limits.objects_max;
        let release_bytes_max = self.limits.release_bytes_max.filter(|_| self.release.borrow().is_some());
        let bytes_max = release_bytes_max.unwrap_or(self.limits.bytes_max);
        let too_large = || {
            let why = format!("a transaction is limited to {objects_max} objects and {} MiB", bytes_max >> 20);
            Ok(Err(Status::new(413, TXN_TOO_LARGE, why)))
        };

        if sent.len() > objects_max || sent.iter().map(|it| it.size()).sum::<usize>() > bytes_max {
            return too_large();
        }
        let body = encode(&self.part_request(sent, part, dry_run))?;
        if body.len() > bytes_max {
            return too_large();
        }

        let (doing, n_all) = (if dry_run { "checking" } else { "applying" }, self.manifests.len());
        let doing = || format!("{doing} objects {} to {} of {n_all}", n_all.min(part.start + 1), part.end);
        with_progress(doing, self.client.transact_encoded(body)).await
    }

    /// Returns the request for one part. An empty part only prunes, and the deletions go with the last manifests.
    fn part_request(
        &self,
        sent: &[&ObjectManifest],
        part: &Range<usize>,
        dry_run: bool,
    ) -> ApplyRequest<ObjectManifest> {
        let is_whole = part.len() == self.manifests.len();
        let mut request = ApplyRequest { dry_run, ..self.request.clone() };
        request.release = self.release.borrow().clone().filter(|_| is_whole);

        request.prune.take_if(|_| !is_whole && !part.is_empty());
        if let Some(prune) = &mut request.prune {
            prune.keep.extend(self.manifests[..part.start].iter().map(ObjectManifest::place));
        }

        if part.is_empty() || part.end < self.manifests.len() {
            request.objects.clear();
        }
        request.objects.splice(0..0, sent.iter().map(|manifest| manifest.to_apply()));
        request
    }

    /// What the server's controllers would make of it, if it is one transaction and the server tells this user.
    pub async fn forecast(&self, checked: &CheckedParts) -> ForecastResult {
        if checked.parts.len() != 1 {
            return Ok(Err(Status::too_large(format!("it takes {} transactions", checked.parts.len()))));
        }
        self.forecast_whole().await
    }

    /// Asks what all manifests would lead to as one transaction.
    pub async fn forecast_whole(&self) -> ForecastResult {
        let all: Vec<&ObjectManifest> = self.manifests.iter().collect();

        // Only a dry run may refer to promoted images that are not linked yet.
        let dry_run = self.request.release.as_ref().is_some_and(|order| order.images_from.is_some());
        forecast::ask(self.client, encode(&self.part_request(&all, &(0..all.len()), dry_run))?).await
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
    async fn print(&self, results: &[ApplyResult], dry_run: bool) -> Vec<(String, String)> {
        let kinds = self.kinds().await;
        print_warnings(results, &kinds);

        let is_unchanged = |result: &&ApplyResult| {
            !dry_run && result.change == AppliedChange::Unchanged && !self.created.contains(&result.place)
        };
        let n_unchanged = results.iter().filter(is_unchanged).count();
        let counts_unchanged = n_unchanged > ROUTINE_LINES_MAX;
        if counts_unchanged {
            println!("{n_unchanged} objects unchanged");
        }

        let mut deferred = Vec::new();
        for result in results.iter().filter(|result| !counts_unchanged || !is_unchanged(result)) {
            let label = targets::for_stdout(label_at(&result.place, &kinds));
            match result.change {
                AppliedChange::Kept => (),
                _ if self.created.contains(&result.place) => println!("{label} created"),
                AppliedChange::Deleted if dry_run => println!("{label} would be deleted"),
                _ if dry_run => println!("{label} can be applied"),
                change if result.deferred && result.is_change() => deferred.push((label, change.to_string())),
                change => println!("{label} {change}"),
            }
        }
        deferred
    }
}

/// What a dry run would change, for people.
pub fn result_lines(results: &[ApplyResult], kinds: &[&'static Kind]) -> Vec<String> {
    let lines = |result: &ApplyResult| {
        let change = if result.change == AppliedChange::Configured { "changed" } else { &result.change.to_string() };
        [format!("{} would be {change}", label_at(&result.place, kinds))].into_iter().chain(field_lines(&result.fields))
    };
    let lines: Vec<String> = results.iter().filter(|result| result.is_change()).flat_map(lines).collect();
    if lines.is_empty() { vec!["no object would change".to_owned()] } else { lines }
}

/// The error for a refusal that is not about a manifest of the client.
pub fn refused_release(status: &Status) -> CliError {
    match status.reason() == RELEASE_CONFLICT {
        true => CliError::new(status.message()).hint("nothing was changed").caused_by(FailureCause::ReleaseConflict),
        false => refused(status),
    }
}

/// Each kind once.
pub fn kinds_of(manifests: &[ObjectManifest]) -> Vec<&'static Kind> {
    let mut seen = BTreeSet::new();
    manifests.iter().map(|manifest| manifest.kind).filter(|kind| seen.insert((&kind.group, &kind.plural))).collect()
}

/// The server's warnings, each once, what it restarts or leaves stopped, and what it does not prune.
pub fn print_warnings(results: &[ApplyResult], kinds: &[&'static Kind]) {
    let mut seen = BTreeSet::new();
    for result in results {
        let of_mounts = result.mount_warnings.iter().filter(|_| Gate::ReviewedMounts.is_needed());
        for warning in result.warnings.iter().chain(of_mounts).filter(|warning| seen.insert(*warning)) {
            eprintln!("warning: {warning}");
        }

        let label = || targets::for_stdout(label_at(&result.place, kinds));
        if !result.restarts_for.is_empty() {
            eprintln!("the change of {} restarts {}", result.restarts_for.join(", "), label());
        }
        let namespace = &result.place.namespace;
        if result.stays_stopped {
            eprintln!("{0} stays stopped; `copepod start {0} -n {namespace}` starts it", label());
        }
        if result.change == AppliedChange::Kept {
            let scope = if namespace.is_empty() { String::new() } else { format!(" -n {namespace}") };
            eprintln!("{0} is kept; `copepod delete {0}{scope}` deletes it with its data", label());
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
        (!follows).then(|| refusal_of(manifest, refusal))
    };
    refusals.iter().enumerate().filter_map(mistake).collect()
}
