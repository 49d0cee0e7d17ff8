//! The manual's Django project: the commands of its page, and many releases under load.

mod shop;

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use self::shop::{DjangoShop, HOST, ROOT, request};
use crate::cluster::harness::{string, text};

const APPLY: &str = "copepod -n shop apply -f . --build";

/// The commands of each section of the page. The first one copies the project from a checkout.
fn sections() -> Vec<String> {
    let page = fs::read_to_string(format!("{ROOT}/docs/guide/django.md")).expect("the page");
    let mut sections: Vec<String> = page.split("\n## ").skip(1).map(commands).collect();
    sections[0].insert_str(0, "cd .. && rmdir shop\n");
    sections
}

/// The contents of a section's `sh` blocks.
fn commands(section: &str) -> String {
    let blocks = section.split("```sh\n").skip(1);
    blocks.filter_map(|block| block.split("```").next()).collect()
}

#[test]
#[ignore = "long: builds and runs Django and PostgreSQL; needs root, cluster, buildah, django, kubectl, nginx, postgresql"]
fn the_commands_of_the_django_page_work() {
    let shop = DjangoShop::prepare(&["shop", "staging"]);
    let [deploy, release, rollback, variable, one_off, cron_job, staging] = &sections()[..] else {
        panic!("the page has other sections");
    };
    shop.shell(deploy);
    shop.until_serves(HOST, "Hello from version 1");
    let file = format!("file=@{ROOT}/manifests/django/VERSION");
    let url = request(&shop.node, HOST, "/upload", &["-F", &file]).unwrap();
    shop.until_serves(HOST, "measured uploads: 1");

    shop.shell(release);
    shop.until_serves(HOST, "Hello from version 2");
    shop.shell(rollback);
    shop.until_serves(HOST, "Hello from version 1");
    shop.shell(variable);
    shop.until_serves(HOST, "Welcome from version 1; measured uploads: 1");
    assert_eq!(request(&shop.node, HOST, &url, &[]).unwrap(), "1\n");

    assert!(shop.shell(one_off).contains("[X] 0001_initial"));
    assert!(shop.shell("cat shop.sql").contains("CREATE TABLE public.shop_upload"));
    assert!(shop.shell(cron_job).contains("removed 0 uploads"));

    shop.shell(staging);
    shop.until_serves("staging.example.org", "Hello from version 2; measured uploads: 0");
    shop.until_serves(HOST, "Welcome from version 1");
}

/// Runs `work` while `look` is repeated, and returns what that has seen.
fn meanwhile<T: Send>(pause: Duration, look: impl Fn() -> T + Sync, work: impl FnOnce()) -> Vec<T> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let looks = scope.spawn(|| {
            let mut seen = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                seen.push(look());
                thread::sleep(pause);
            }
            seen
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        looks.join().expect("the looks")
    })
}

/// Runs `work` while a visitor asks for the first page, and none of those requests may fail.
fn under_load(shop: &DjangoShop, host: &str, work: impl FnOnce()) -> Vec<String> {
    let answers = meanwhile(Duration::from_millis(100), || request(&shop.node, host, "/", &[]), work);
    let failures: Vec<&String> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
    assert!(failures.is_empty(), "{} of {} requests failed: {failures:?}", failures.len(), answers.len());
    answers.into_iter().flatten().collect()
}

fn deployed() -> DjangoShop {
    let shop = DjangoShop::prepare(&["shop"]);
    shop.shell(&sections()[0]);
    shop.until_serves(HOST, "version 1;");
    shop
}

/// The images of the application's running containers, also in pods that terminate, and that of its cron job.
fn running_code(shop: &DjangoShop) -> BTreeSet<String> {
    let pods = shop.cluster.items(&["pods", "-n", "shop", "-l", "compose.copepod.io/service in (web,worker)"]);
    let running = pods.iter().filter(|pod| pod["status"]["containerStatuses"][0]["state"]["running"].is_object());
    let cron_job = shop.cluster.get(&["cronjob", "cleanup", "-n", "shop"]);
    let pods = running.chain([&cron_job["spec"]["jobTemplate"]["spec"]["template"]]);
    pods.map(|pod| string(&pod["spec"]["containers"][0]["image"])).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Ending {
    /// Before it replaces anything.
    Stopped,
    RolledBack,
    /// Only a person sees what is wrong.
    Live,
}

/// The file that a release breaks, the line that it adds, what `apply` then says, and how it ends.
const BAD_RELEASES: [(&str, &str, &str, Ending); 8] = [
    ("Dockerfile", "RUN exit 3", "failed to build", Ending::Stopped),
    ("shop/migrations/0001_initial.py", "import missing", "No module named 'missing'", Ending::Stopped),
    ("shop/wsgi.py", "raise ValueError('no wsgi')", "Rolled back", Ending::RolledBack),
    ("shop/migrations/0002_typo.py", TYPO_IN_SQL, "shop_uplod", Ending::Stopped),
    ("shop/management/commands/work.py", "raise ValueError('no work')", "Rolled back", Ending::RolledBack),
    ("shop/urls.py", "urlpatterns.pop()", "Rolled back", Ending::RolledBack),
    ("nginx.conf", "nonsense;", "Rolled back", Ending::RolledBack),
    ("shop/settings.py", "GREETING = 'Wrong'", "is live", Ending::Live),
];

const TYPO_IN_SQL: &str = "from django.db import migrations
class Migration(migrations.Migration):
    dependencies = [('shop', '0001_initial')]
    operations = [migrations.RunSQL('ALTER TABLE shop_uplod ADD note text')]";

fn release_badly(shop: &DjangoShop, live: usize, (file, line, told, ending): (&str, &str, &str, Ending)) {
    let pods = || shop.cluster.ok(&["get", "pods", "-n", "shop", "-l", "!batch.kubernetes.io/job-name", "-o", "name"]);
    let (code_before, pods_before) = (running_code(shop), pods());
    shop.shell(&format!("cat >>{file} <<'END'\n{line}\nEND"));
    let output = shop.try_shell(APPLY);
    assert!(output.status.success() == (ending == Ending::Live), "{file}: {}", text(&output));
    assert!(text(&output).contains(told), "{file}: {}", text(&output));
    match ending {
        Ending::Stopped => assert_eq!(pods(), pods_before, "{file}"),
        Ending::RolledBack => (),
        Ending::Live => {
            let began = Instant::now();
            let seen =
                || request(&shop.node, HOST, "/", &[]).is_ok_and(|it| it.starts_with("Hello")).then(Instant::now);
            let roll_back = || drop(shop.shell("copepod -n shop rollback --yes"));
            let served = meanwhile(Duration::from_millis(100), seen, roll_back).into_iter().flatten().next();
            println!(
                "the rollback served after {:.1?}, and ended after {:.1?}",
                served.map(|at| at - began),
                began.elapsed()
            );
        }
    }
    assert_eq!((running_code(shop), code_before.len()), (code_before, 1), "{file}");
    let page = request(&shop.node, HOST, "/", &[]).unwrap();
    assert!(page.starts_with(&format!("Hello from version {live};")), "{file}: {page}");
    shop.shell(&format!("rm {file}; cp -r ../manifests/django/. ."));
}

fn release_well(shop: &DjangoShop, version: usize) {
    shop.shell(APPLY);
    shop.until_serves(HOST, &format!("version {version};"));
    shop.cluster.until("the version before has ended", || running_code(shop).len() == 1);
}

#[test]
#[ignore = "long: twenty releases of a Django project; needs root, cluster, buildah, django, kubectl, nginx, postgresql"]
fn eight_bad_releases_of_twenty_cost_no_request_and_leave_one_version() {
    let shop = deployed();
    let mut bad = BAD_RELEASES.into_iter();
    let mut stopped = Vec::new();
    let pages = under_load(&shop, HOST, || {
        let mut live = 1;
        for version in 2..=20 {
            shop.shell(&format!("echo {version} >VERSION"));
            // Two bad ones in a row, then three good ones.
            if let Some(release) = [2, 3].contains(&(version % 5)).then(|| bad.next()).flatten() {
                stopped.extend((release.3 == Ending::Stopped).then(|| format!("version {version};")));
                release_badly(&shop, live, release);
            } else {
                release_well(&shop, version);
                live = version;
            }
        }
    });
    assert!(bad.next().is_none() && !pages.iter().any(|page| stopped.iter().any(|version| page.contains(version))));
    println!("{} requests, and none failed", pages.len());

    // Behind the gateway alone, and with a volume that the old pod has to leave first.
    let web = "x-copepod: {host: web.example.org, port: 8000}, environment: {HOST: web.example.org}";
    let order = "deploy: {update_config: {order: stop-first}}";
    shop.shell(&format!("echo 'services: {{web: {{{web}, {order}}}}}' >compose.override.yaml"));
    shop.shell("copepod -n shop apply -f compose.yaml -f compose.override.yaml --build");
    shop.until_serves("web.example.org", "version 20;");
    let pages = under_load(&shop, "web.example.org", || {
        shop.shell(&format!("echo 21 >VERSION; {APPLY}"));
        shop.until_serves("web.example.org", "version 21;");
    });
    println!("{} requests across a restart, and none failed", pages.len());
}

#[test]
#[ignore = "long: twenty releases of a Django project; needs root, cluster, buildah, django, kubectl, nginx, postgresql"]
fn good_releases_raise_no_alert() {
    let n_releases = std::env::var("COPEPOD_GOOD_RELEASES").map_or(20, |count| count.parse().expect("a number"));
    let shop = deployed();
    let alerts =
        || shop.cluster.ok(&["alerts", "-n", "shop", "-o", "json"]).parse::<Value>().expect("JSON")["alerts"].clone();
    let seen = meanwhile(Duration::from_secs(2), alerts, || {
        under_load(&shop, HOST, || {
            for version in 2..2 + n_releases {
                shop.shell(&format!("echo {version} >VERSION"));
                release_well(&shop, version);
            }
        });
    });
    // With or without releases, this cluster has no backups, and this machine may have little free space.
    let unrelated = ["VolumeNotBackedUp", "NodeFilesystemAlmostOutOfSpace"];
    let mut alerts = seen.iter().flat_map(|alerts| alerts.as_array().expect("a list"));
    assert_eq!(alerts.find(|alert| unrelated.iter().all(|name| alert["name"] != *name)), None);
}
