//! `copepod volume list`, `adopt` and `delete`: the copies of local volumes on the nodes' disks.

use std::time::Duration;

use clap::Args;
use copepod_api::volume_moves::{MoveReport, size_for_people};
use copepod_api::{
    Timestamp,
    hazards::{Hazard, HazardKind},
    time::format_age,
    volume_copies::{CopyDeletion, CopyQuery, CopyReport, CopyState, ListedCopy, VolumeStanding},
    volume_operations::OperationSpec,
};
use serde_json::json;

use crate::{
    connection::Client,
    consent::ConsentMode,
    error::{CliError, CliResult},
    output::{plain, table},
    volumes::{volume_copies, volume_operations},
};

/// The leader sends a sign of life every two seconds. A leader that has lost power closes no connection.
const SILENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Args)]
pub struct VolumeListArgs {
    /// Skip calculating sizes, which requires scanning every file
    #[arg(long)]
    no_sizes: bool,
    /// Output format
    #[arg(long, short, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

#[derive(Args)]
pub struct VolumeAdoptArgs {
    /// Copy ID from `copepod volume list`, or a PV name to select its latest copy
    copy: String,
    /// IDs of copies that other PVCs adopt together with it, on the same node [default: the copies from the same moment
    /// of the PVCs that are mounted with it]
    #[arg(value_name = "OTHER_COPY", conflicts_with = "claim")]
    others: Vec<String>,
    /// PVC to attach the copy to, created if it does not exist [default: the copy's original PVC]
    #[arg(long, value_name = "NAME")]
    claim: Option<String>,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Continue although other PVCs of the same pod keep their files (the hazard inconsistent-data)
    #[arg(long, short)]
    yes: bool,
}

#[derive(Args)]
pub struct VolumeDeleteArgs {
    /// Copy IDs, as shown by `copepod volume list`
    #[arg(required = true, value_name = "COPY")]
    copies: Vec<String>,
    /// Accept that the copies are deleted permanently (the hazard deletes-data)
    #[arg(long, short)]
    yes: bool,
}

async fn report(client: &Client, sizes: bool) -> CliResult<CopyReport> {
    let report = volume_copies::report(client, &CopyQuery { sizes, ..CopyQuery::default() }).await?;
    for (node, why) in &report.silent {
        eprintln!("warning: node {} has not listed its copies: {}", plain(node), plain(why));
    }
    Ok(report)
}

pub async fn list(args: VolumeListArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let mut report = report(client, !args.no_sizes).await?;
    for volume in without_directory(&report).filter(|_| namespace.is_none() && args.output.is_none()) {
        eprintln!("warning: PV {} has no directory: it is lost, or no pod has used it yet", plain(volume));
    }
    report.copies.retain(|copy| namespace.is_none_or(|wanted| claim_of(copy).is_some_and(|(own, _)| own == wanted)));
    report.copies.sort_by_key(|it| (it.claim.clone(), it.state, std::cmp::Reverse(it.generation), it.node.clone()));
    if args.output.is_some() {
        println!("{:#}", json!(report));
    } else if report.copies.is_empty() {
        eprintln!("no node has a copy of a local volume");
    } else {
        let head = ["ID", "PVC", "NODE", "STATE", "SIZE", "AGE", "EXPIRES", "GENERATION", "PV"].map(str::to_owned);
        let rows = report.copies.iter().map(|copy| row(&report, copy, !args.no_sizes, Timestamp::now()));
        print!("{}", table(&Vec::from_iter([head].into_iter().chain(rows))));
        report.copies.iter().filter_map(|copy| doubt(&report, copy)).for_each(|line| eprintln!("warning: {line}"));
    }
    Ok(())
}

/// The PVs that no row of the list stands for.
fn without_directory(report: &CopyReport) -> impl Iterator<Item = &String> {
    let lost = report.volumes.iter().filter(|(_, standing)| **standing == VolumeStanding::Lost).map(|(name, _)| name);
    lost.filter(|name| !report.copies.iter().any(|copy| copy.handle == **name && copy.state == CopyState::InUse))
}

fn row(report: &CopyReport, copy: &ListedCopy, has_sizes: bool, now: Timestamp) -> [String; 9] {
    let state = match copy.state {
        CopyState::InUse if report.silent.contains_key(&copy.node) => "Unreachable".to_owned(),
        CopyState::InUse if report.volumes.get(&copy.handle) == Some(&VolumeStanding::Lost) => "Outdated".to_owned(),
        state => format!("{state:?}"),
    };
    let cells = [
        Some(copy.id.clone()).filter(|id| !id.is_empty()),
        copy.claim.clone(),
        Some(copy.node.clone()),
        Some(state),
        (has_sizes && !copy.id.is_empty()).then(|| size_cell(copy, now)),
        copy.since.map(|since| format_age(Some(since.min(now)), now)),
        copy.expires.map(|end| format!("in {}", format_age(Some(now), end.max(now)))),
        Some(copy.generation.to_string()),
        Some(copy.handle.clone()),
    ];
    cells.map(|cell| cell.map_or("-".to_owned(), |text| plain(&text)))
}

/// Formats the size that a node has reported, with its age unless it is current.
fn size_cell(copy: &ListedCopy, now: Timestamp) -> String {
    match (copy.n_bytes, copy.earlier_size) {
        (Some(n_bytes), _) => size_for_people(n_bytes),
        (None, Some(earlier)) => {
            let measured = now.checked_sub(Duration::from_secs(earlier.age_seconds.into())).ok();
            format!("{} ({} ago)", size_for_people(earlier.n_bytes), format_age(measured, now))
        }
        (None, None) => "measuring".to_owned(),
    }
}

/// What a copy's state does not say: that it may be the newest, or is not.
fn doubt(report: &CopyReport, copy: &ListedCopy) -> Option<String> {
    let (id, volume) = (&copy.id, &copy.handle);
    Some(plain(&match report.volumes.get(volume)? {
        VolumeStanding::Elsewhere { id: newest, .. } if newest == id => {
            format!("copy {id} may be newer than the one that PV {volume} names; `copepod volume adopt {id}` takes it")
        }
        VolumeStanding::Awaited { nodes } if copy.state == CopyState::InUse && !nodes.contains(&copy.node) => {
            format!("node {} may have a newer copy of PV {volume} than {id}", nodes.join(", "))
        }
        VolumeStanding::Lost if copy.state == CopyState::InUse => {
            let best = &newer_survivor(report, copy).unwrap_or(copy).id;
            format!(
                "no node has the newest copy of PV {volume}; `copepod volume adopt {best}` takes the newest that is left"
            )
        }
        _ => return None,
    }))
}

/// Of a volume whose newest copy is gone or out of reach: the newest one that is left, if that is newer than `copy`.
fn newer_survivor<'a>(report: &'a CopyReport, copy: &ListedCopy) -> Option<&'a ListedCopy> {
    report
        .volumes
        .get(&copy.handle)
        .filter(|it| matches!(it, VolumeStanding::Lost | VolumeStanding::Awaited { .. }))?;
    let listed = report.copies.iter().filter(|it| it.handle == copy.handle && !it.id.is_empty());
    listed
        .filter(|it| it.generation > copy.generation)
        .max_by_key(|it| (it.generation, it.state != CopyState::Standby, it.since))
}

fn claim_of(copy: &ListedCopy) -> Option<(&str, &str)> {
    copy.claim.as_deref()?.split_once('/')
}

fn describe(copy: &ListedCopy) -> String {
    let of = copy.claim.as_ref().map_or(format!("PV {}", copy.handle), |claim| format!("PVC {claim}"));
    plain(&format!("copy {} of {of} on {}", copy.id, copy.node))
}

fn unknown(name: &str) -> CliError {
    CliError::new(format!("no node that answers has a copy {name}")).hint("`copepod volume list` shows the copies")
}

/// The copy with this id, or the last files of the PV with this name.
fn named_copy<'a>(report: &'a CopyReport, name: &str, now: Timestamp) -> CliResult<&'a ListedCopy> {
    let named = report.copies.iter().filter(|it| !it.id.is_empty() && (it.id == name || it.handle == name));
    // A standby lacks the latest writes, so it is taken only by its id.
    let named = named.filter(|it| it.state != CopyState::Standby || it.id == name);
    let copy = named.max_by_key(|it| (it.generation, it.state != CopyState::Arriving, it.since));
    let copy = copy.ok_or_else(|| unknown(name))?;
    // The PV's own node may have a newer one.
    if let Some(unseen) = report.copies.iter().find(|it| it.id.is_empty() && it.handle == name) {
        return Err(CliError::new(format!("node {} has PV {name}, and has not listed it", unseen.node))
            .hint("to use an older copy, specify its id from `copepod volume list`"));
    }
    // The volume went on without this copy. Its later files are lost, or another PV has adopted them.
    let has_gone_on = |it: &ListedCopy| {
        it.state == CopyState::InUse && it.claim == copy.claim && !it.is_empty && it.generation > copy.generation
    };
    let is_left_behind = match copy.state {
        CopyState::Unused => report.copies.iter().any(has_gone_on),
        state => matches!(state, CopyState::Moved | CopyState::Replaced),
    };
    if copy.id != name && is_left_behind {
        if let Some(present) = report.copies.iter().find(|it| has_gone_on(it)) {
            let (present, older) = (describe(present), plain(&copy.id));
            return Err(CliError::new(format!("{present} is in use, and is newer than what is left of PV {name}"))
                .hint(format!("nothing was changed; to revert to the older copy, specify its id {older}")));
        }
        let age = format_age(copy.since.map(|since| since.min(now)), now);
        return Err(CliError::new(format!(
            "no node that answers has the last files of PV {name}; {} was set aside {age} ago",
            describe(copy)
        ))
        .hint("if the PVC is missing its data, restore it from a backup, or specify the id of this older copy"));
    }
    Ok(copy)
}

/// Returns the copy `id` with the name of its claim, if it can be adopted together with `first`.
fn other_copy<'a>(report: &'a CopyReport, id: &str, first: &ListedCopy) -> CliResult<(&'a str, &'a ListedCopy)> {
    let copy = report.copies.iter().find(|it| it.id == id && !id.is_empty()).ok_or_else(|| unknown(id))?;
    if let Some(((namespace, claim), (first_namespace, _))) = claim_of(copy).zip(claim_of(first))
        && (namespace, &copy.node) == (first_namespace, &first.node)
    {
        return Ok((claim, copy));
    }
    Err(CliError::new(format!("{} cannot be adopted together with {}", describe(copy), describe(first)))
        .hint("the copies must be on one node, and belong to PVCs of one namespace"))
}

/// `namespace` is the one that the user has named, and `scope` the default.
pub async fn adopt(args: VolumeAdoptArgs, client: &Client, namespace: Option<&str>, scope: &str) -> CliResult {
    let report = report(client, false).await?;
    let copy = named_copy(&report, &args.copy, Timestamp::now())?;
    let others = args.others.iter().map(|id| other_copy(&report, id, copy)).collect::<CliResult<Vec<_>>>()?;
    let namespace = namespace.or(claim_of(copy).map(|(own, _)| own)).unwrap_or(scope);
    let claim = args.claim.as_deref().or(claim_of(copy).map(|(_, own)| own));
    let claim = claim.ok_or_else(|| {
        CliError::new(format!("{} does not know its claim", describe(copy))).hint("create a PVC, and pass --claim NAME")
    })?;
    for (claim, copy) in [(claim, copy)].iter().chain(&others) {
        warn_of_losses(&report, copy, &format!("{namespace}/{claim}"), args.dry_run);
    }

    // A standby or a copy that a move has left is `Unused` once its PV is gone, and only the leader can tell.
    let is_doubtful = copy.id != args.copy && matches!(copy.state, CopyState::Unused | CopyState::Arriving);
    let subject = format!("PVC {namespace}/{claim}");
    let mut spec = OperationSpec::of_adoption(claim, &copy.id);
    spec.node = Some(copy.node.clone());
    spec.consent.only_last_files = is_doubtful;
    spec.claims.extend(others.iter().map(|(claim, _)| (*claim).to_owned()));
    spec.other_copies = args.others;

    if args.yes || args.dry_run {
        client.consent().imply(&[HazardKind::InconsistentData]);
    }
    let plan = volume_operations::dry_run(client, namespace, &spec).await?;
    if args.dry_run {
        println!("{subject} {}", plan.message);
        client.consent().set_mode(ConsentMode::DryRun);
        return client.obtain_consent(plan.hazards).await;
    }

    client.obtain_consent(plan.hazards).await?;
    volume_operations::run(client, namespace, &spec, &subject).await
}

/// Lists the copies with files that the PVC `label` gives up by adopting `copy`.
fn displaced<'a>(report: &'a CopyReport, copy: &ListedCopy, label: &str) -> impl Iterator<Item = &'a ListedCopy> {
    report.copies.iter().filter(move |other| {
        other.state == CopyState::InUse
            && other.claim.as_deref() == Some(label)
            && other.id != copy.id
            && !other.is_empty
    })
}

/// Warns of the files that the PVC `label` gives up by adopting `copy`.
fn warn_of_losses(report: &CopyReport, copy: &ListedCopy, label: &str, dry_run: bool) {
    let verb = if dry_run { "would" } else { "will" };
    for other in displaced(report, copy, label) {
        let kept =
            if other.handle == copy.handle && other.node != copy.node { "until you delete them" } else { "for a day" };
        eprintln!(
            "warning: the pods of PVC {label} {verb} restart without its present files, which {} keeps {kept}",
            plain(&other.node)
        );
    }
    if let Some(newest) = newer_survivor(report, copy) {
        eprintln!("warning: {} is newer than copy {}", describe(newest), plain(&copy.id));
    }
}

pub async fn delete(args: VolumeDeleteArgs, client: &Client) -> CliResult {
    let report = report(client, false).await?;
    let find = |id: &String| report.copies.iter().find(|it| it.id == *id && !id.is_empty()).ok_or_else(|| unknown(id));
    let copies = args.copies.iter().map(find).collect::<CliResult<Vec<_>>>()?;
    if let Some(used) = copies.iter().find(|copy| matches!(copy.state, CopyState::InUse | CopyState::Snapshot)) {
        return Err(CliError::new(format!("{} is in use", describe(used)))
            .hint("delete its PVC, its PV or its VolumeSnapshot instead"));
    }

    if args.yes {
        client.consent().imply(&[HazardKind::DeletesData]);
    }
    client.obtain_consent(copies.iter().flat_map(|copy| deletion_hazards(&report, copy)).collect()).await?;

    for copy in copies {
        delete_copy(client, copy).await?;
    }
    Ok(())
}

fn deletion_hazards(report: &CopyReport, copy: &ListedCopy) -> Vec<Hazard> {
    let subject = copy.claim.clone().unwrap_or_else(|| format!("pv/{}", copy.handle));
    let label = describe(copy);

    let mut hazards = vec![Hazard::new(HazardKind::DeletesData, &subject, format!("permanently delete {label}"))];
    if let Some(doubt) = doubt(report, copy) {
        let effect = format!("lose the writes that only {label} may have");
        hazards.push(Hazard::new(HazardKind::LosesWrites, &subject, effect).with_fix(doubt));
    }
    hazards
}

/// Has the leader delete a copy, and prints the outcome.
async fn delete_copy(client: &Client, copy: &ListedCopy) -> CliResult {
    let label = describe(copy);
    let request = json!(CopyDeletion { id: copy.id.clone() });
    let response = client.post_stream("/copepod/v1/volume-copies/delete", &request).await?;
    let mut reports = response.map_err(volume_operations::refusal)?;

    while let Ok(Some(line)) = tokio::time::timeout(SILENCE_MAX, reports.line()).await
        && let Ok(report) = serde_json::from_slice::<MoveReport>(&line)
    {
        match report {
            MoveReport::Done(line) => {
                println!("{label} {}", plain(&line));
                return Ok(());
            }
            MoveReport::Failed(why) => return Err(CliError::new(format!("failed to delete {label}: {why}"))),
            MoveReport::Alive => (),
        }
    }
    Err(CliError::new("lost the connection to the leader").hint("`copepod volume list` shows the outcome"))
}

#[cfg(test)]
mod tests {
    use copepod_api::volume_copies::EarlierSize;

    use super::*;

    fn copy(id: &str, generation: u64, state: CopyState) -> ListedCopy {
        ListedCopy {
            id: id.to_owned(),
            node: "n1".to_owned(),
            handle: "pv".to_owned(),
            claim: Some("shop/data".to_owned()),
            generation,
            state,
            since: Some(Timestamp::UNIX_EPOCH),
            expires: None,
            n_bytes: None,
            earlier_size: None,
            is_empty: false,
        }
    }

    fn taken(name: &str, copies: Vec<ListedCopy>) -> Option<String> {
        let report = CopyReport { copies, ..CopyReport::default() };
        named_copy(&report, name, Timestamp::UNIX_EPOCH).ok().map(|copy| copy.id.clone())
    }

    #[test]
    fn copies_are_adopted_together_only_within_one_node_and_namespace() {
        let first = copy("first", 0, CopyState::Replaced);
        for (node, claim, expected) in
            [("n1", "shop/wal", Some("wal")), ("n2", "shop/wal", None), ("n1", "blog/wal", None)]
        {
            let other = ListedCopy {
                node: node.to_owned(),
                claim: Some(claim.to_owned()),
                ..copy("other", 0, CopyState::Replaced)
            };
            let report = CopyReport { copies: vec![other], ..CopyReport::default() };
            assert_eq!(other_copy(&report, "other", &first).ok().map(|(claim, _)| claim), expected);
        }
    }

    #[test]
    fn deleting_a_copy_loses_writes_only_if_it_may_be_the_newest() {
        let elsewhere = VolumeStanding::Elsewhere { node: "n1".to_owned(), id: "new".to_owned() };
        let report = CopyReport { volumes: [("pv".to_owned(), elsewhere)].into(), ..CopyReport::default() };
        let ids = |id: &str| {
            let hazards = deletion_hazards(&report, &copy(id, 1, CopyState::Unused));
            Vec::from_iter(hazards.iter().map(|hazard| hazard.id.to_string()))
        };

        assert_eq!(ids("old"), ["deletes-data:shop/data"]);
        assert_eq!(ids("new"), ["deletes-data:shop/data", "loses-writes:shop/data"]);
    }

    #[test]
    fn a_size_that_is_not_current_is_shown_with_its_age() {
        let earlier = Some(EarlierSize { n_bytes: 3 << 20, age_seconds: 45 });
        for (id, has_sizes, n_bytes, earlier_size, expected) in [
            ("a", true, Some(2 << 20), None, "2.0 MiB"),
            ("a", true, None, earlier, "3.0 MiB (45s ago)"),
            ("a", true, None, None, "measuring"),
            ("a", false, None, None, "-"),
            ("", true, None, None, "-"),
        ] {
            let copy = ListedCopy { n_bytes, earlier_size, ..copy(id, 1, CopyState::InUse) };
            assert_eq!(row(&CopyReport::default(), &copy, has_sizes, Timestamp::UNIX_EPOCH)[4], expected);
        }
    }

    #[test]
    fn a_volume_without_a_directory_is_named() {
        let volumes = [("pv", VolumeStanding::Lost), ("gone", VolumeStanding::Lost), ("well", VolumeStanding::Intact)];
        let volumes = volumes.into_iter().map(|(name, standing)| (name.to_owned(), standing)).collect();
        let report = CopyReport { copies: vec![copy("a", 1, CopyState::InUse)], volumes, ..CopyReport::default() };
        assert_eq!(Vec::from_iter(without_directory(&report)), ["gone"]);
    }

    #[test]
    fn the_name_of_a_volume_takes_no_unused_copy_of_a_claim_that_has_gone_on() {
        let unused = || copy("unused", 1, CopyState::Unused);
        let present =
            |generation| ListedCopy { handle: "new".to_owned(), ..copy("present", generation, CopyState::InUse) };
        assert_eq!(taken("pv", vec![unused(), present(2)]), None);
        assert_eq!(taken("pv", vec![unused(), present(0)]).as_deref(), Some("unused"));
        assert_eq!(taken("unused", vec![unused(), present(2)]).as_deref(), Some("unused"));
    }

    #[test]
    fn the_name_of_a_volume_never_stands_for_a_copy_that_it_has_left_behind() {
        for state in [CopyState::Moved, CopyState::Replaced, CopyState::Standby] {
            let older = || copy("older", 1, state);
            assert_eq!(taken("pv", vec![older(), copy("last", 2, CopyState::Deleted)]).as_deref(), Some("last"));
            assert_eq!(taken("pv", vec![older()]), None);
            assert_eq!(taken("older", vec![older()]).as_deref(), Some("older"));
        }
    }
}
