//! `copepod apply`: server-side apply of whole directories, as one transaction where the server has them.

mod addresses;
pub(super) mod seed;
mod sites;
mod wait;

use std::{
    io::IsTerminal,
    sync::OnceLock,
    time::{Duration, Instant},
};

use clap::{ArgGroup, Args};
use copepod_api::{compose::SERVICE_LABEL, json::find_number, pulled_images::TagRefresh};

use crate::{
    client::Client,
    error::{CliError, CliResult},
    flags::duration,
    image::builders::{self, ImageBuilder},
    manifests::{ManifestInput, ObjectManifest, ResolvedInput, deletion_advice, sources::ManifestSources},
    os::{print_on_interrupt, stop_on_signal},
    releases::{follow::ReleaseFollower, turns},
    transactions::{AppliedManifests, ApplyOptions, Transactions, one_by_one},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
#[command(
    after_help = "Examples:\n  copepod apply -f app/ --prune --wait\n  copepod apply -f compose.yaml\n  copepod apply -f . --build"
)]
#[command(group(ArgGroup::new("waits").args(["wait", "build"]).multiple(true)))]
pub struct Apply {
    #[command(flatten)]
    sources: ManifestSources,
    #[command(flatten)]
    options: ApplyOptions,
    /// Validate on the server and print the result without changing anything
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = crate::flags::is_dry_run())]
    dry_run: bool,
    /// Wait until workloads are ready and Jobs are complete. Fails early if they cannot succeed
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Create the namespace first if it does not exist
    #[arg(long, conflicts_with = "dry_run")]
    create_namespace: bool,
    /// Resolve all image tags again and deploy the images that have changed
    #[arg(long)]
    pull: bool,
    /// Build and push the Compose file's images before applying it (implies --wait)
    #[arg(long, conflicts_with = "dry_run", help_heading = "Compose files")]
    build: bool,
    /// Image builder to use [default: the first one available]
    #[arg(long, value_enum, env = "COPEPOD_BUILDER", help_heading = "Compose files")]
    builder: Option<ImageBuilder>,
    /// Maximum time to wait [default: 10m, or longer for slow Compose health checks]
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "waits")]
    timeout: Option<Duration>,
}

pub async fn run(apply: Apply, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let scope = namespace.unwrap_or(client.namespace());
    let mut input = apply.options.read(&apply.sources, scope).await?;
    if !apply.dry_run && std::io::stderr().is_terminal() {
        eprintln!("applying to the cluster {}", client.cluster().await);
    }
    if apply.create_namespace {
        super::create::ensure_namespace(client, scope).await?;
    }
    if apply.pull {
        input.refresh = TagRefresh::All;
    }
    if !apply.build {
        return send_and_wait(&apply, input, client, namespace, print_on_interrupt).await;
    }

    input.builds = true;
    let hint = OnceLock::new();
    let work = async {
        let builds = input.images(client, scope).await?;
        input.fixed_images = builders::build_and_push(client, scope, &builds, apply.builder).await?;
        send_and_wait(&apply, input, client, namespace, |notice| drop(hint.set(notice))).await
    };
    // A push handles signals, which from then on end nothing by themselves.
    let outcome = stop_on_signal().run_until_cancelled(work).await;
    outcome.unwrap_or_else(|| Err(CliError { hint: hint.get().cloned(), ..CliError::new("interrupted") }))
}

/// Applies the manifests. Before any wait, it calls `on_wait` with the notice for a user who interrupts the wait.
async fn send_and_wait(
    apply: &Apply,
    input: ManifestInput,
    client: &Client,
    namespace: Option<&str>,
    on_wait: impl FnOnce(String),
) -> CliResult {
    let waits = apply.wait || apply.build;
    let turn_timeout = apply.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let mut has_warned = false;
    let attempt = async || {
        let mut resolved = input.clone().resolve(client, namespace).await?;
        while let Some(order) = resolved.release.as_ref().filter(|_| waits)
            && turns::await_previous(client, &order.namespace, &order.project, turn_timeout).await?
        {
            resolved = input.clone().resolve(client, namespace).await?;
        }
        if !std::mem::replace(&mut has_warned, true) {
            resolved.warn();
        }
        let home = resolved.release.as_ref().map(|order| order.namespace.clone()).unwrap_or_default();
        let applied = send(apply, &resolved, client, namespace).await?;

        let mut follower = ReleaseFollower::of(client, &home, &applied.answer);
        if let Some(follower) = &mut follower {
            // Restarted workloads may not be in these files, so only the release can report on them.
            follower.is_partial = !applied.restarts && resolved.release.as_ref().is_some_and(|order| order.partial);
        }
        Ok((resolved.manifests, follower, applied))
    };
    let (manifests, mut release, applied) =
        turns::retrying(client, namespace.unwrap_or(client.namespace()), turn_timeout, attempt).await?;
    let deferred = &applied.deferred;
    if let Some(release) = &mut release {
        match waits {
            true => release.deferred = deferred.iter().map(|(label, change)| format!("{label} {change}")).collect(),
            false => {
                deferred.iter().for_each(|(label, change)| println!("{label} will be {change} after the migration"))
            }
        }
        release.announce(waits).await;
    }
    if apply.dry_run {
        return Ok(());
    }

    sites::retry_orders(client, &manifests).await;
    if !waits {
        sites::report(client, &manifests, Duration::ZERO).await;
        return Ok(());
    }

    let began = Instant::now();
    let timeout = apply.timeout.unwrap_or_else(|| default_timeout(&manifests));
    let notice = match &release {
        Some(release) => release.goes_on(),
        None => "the manifests are applied, and their rollout continues in the cluster".to_owned(),
    };
    on_wait(notice);

    wait::until_ready(client, &manifests, release, applied.is_unchanged, timeout).await?;
    addresses::check(client, &manifests, timeout).await?;
    sites::report(client, &manifests, timeout.saturating_sub(began.elapsed())).await;
    Ok(())
}

/// Returns how long to wait for these manifests. A Compose service's progress deadline allows for its health checks.
fn default_timeout(manifests: &[ObjectManifest]) -> Duration {
    let services = manifests.iter().filter(|it| it.kind.name == "Deployment" && it.json.contains(SERVICE_LABEL));
    let deadlines =
        services.filter_map(|it| find_number(&serde_json::from_str(&it.json).ok()?, "spec.progressDeadlineSeconds"));
    deadlines.map(|seconds| Duration::from_secs(seconds.unsigned_abs())).fold(DEFAULT_TIMEOUT, Duration::max)
}

async fn send(
    apply: &Apply,
    input: &ResolvedInput,
    client: &Client,
    namespace: Option<&str>,
) -> CliResult<AppliedManifests> {
    let ResolvedInput { manifests, steps, release, .. } = input;
    if !steps.conflicts.is_empty() {
        return Err(CliError::new(steps.conflicts.join("\n"))
            .hint("nothing was changed; pass --prune, or delete the old service first"));
    }
    let transactions = Transactions::of(client, manifests, &apply.sources, &apply.options, namespace).await?;
    let transactions = transactions.map(|it| {
        it.continuing(input.continued.as_ref())
            .deleting(&steps.obsolete)
            .releasing(release.clone())
            .requiring_release(apply.pull)
    });
    let relies = apply.build || manifests.iter().any(|it| it.json.contains(copepod_api::rollouts::AUTO_ROLLBACK));
    if relies && !transactions.as_ref().is_some_and(Transactions::guards_releases) {
        eprintln!(
            "warning: this server neither rolls out a new push automatically nor rolls a release back; upgrade it, or use `copepod rollout`"
        );
    }
    let mut files = seed::SeedPlan::of(client, manifests, &steps.seeds).await?;
    if apply.dry_run {
        files.print();
    } else {
        if let Some(transactions) = &transactions {
            transactions.confirm_remounts().await?;
        }
        if files.has_changes() {
            let checked = match &transactions {
                Some(transactions) => transactions.check().await?,
                None => None,
            };
            if checked.is_none() {
                check_without_transactions(apply)?;
            }
        }
        files.send(client, manifests, apply.timeout.unwrap_or(DEFAULT_TIMEOUT)).await?;
    }
    let applied = match transactions {
        Some(transactions) if apply.dry_run => transactions.dry_run().await?.then(AppliedManifests::default),
        Some(transactions) => transactions.having_created(&files.created).apply().await?,
        None => None,
    };
    if applied.is_none() {
        check_without_transactions(apply)?;
        one_by_one::run(client, manifests, &files.created, apply.options.force, apply.dry_run).await?;
        for object in &steps.obsolete {
            eprintln!("warning: {}", deletion_advice(object, "is no longer in the Compose file"));
        }
    }
    if !apply.dry_run {
        files.record_empty_claims(client).await;
    }
    Ok(applied.unwrap_or_default())
}

/// Refuses the flags that need a transaction.
fn check_without_transactions(apply: &Apply) -> CliResult {
    if apply.pull {
        return Err(CliError::new("--pull needs a release, and these manifests cannot be one transaction"));
    }
    apply.options.check_without_transactions()
}
