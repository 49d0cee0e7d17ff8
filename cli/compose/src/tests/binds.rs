//! The rule for relative bind mounts, and the form of read-only copies.

use copepod_api::compose::{
    file_transfer::{SentDigest, SentKind},
    tracked_files::{TrackedFile, TrackedFiles},
};

use super::*;

/// A checkout with these files. Git tracks those whose text begins with `tracked`, and those with `private` have mode 0600.
/// The text of the file `owner` is the UID that owns `key`. People have UIDs from 500 on. Git ignores the files
/// whose text is `ignored`, and the directory `private`. The file `outside` puts all mounts outside the project.
struct Checkout<'a>(Files<'a>);

impl ComposeHost for Checkout<'_> {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn text(&self, path: &Path) -> Result<Option<String>, String> {
        self.0.text(path)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.0.is_file(path)
    }

    fn files(&self, path: &Path) -> Result<Option<Vec<ProjectFile>>, String> {
        let mut files = self.0.files(path)?;
        files.iter_mut().for_each(|files| files.retain(|file| file.path.is_empty() || file.content != b"ignored"));
        files.iter_mut().flatten().filter(|file| file.content == b"private").for_each(|file| file.mode = 0o600);
        Ok(files)
    }

    fn layout(&self, path: &Path) -> CopyLayout {
        let owner = self.text(Path::new("/shop/owner")).unwrap().filter(|_| path.ends_with("key"));
        let owners = owner.iter().map(|uid| (String::new(), (uid.parse().unwrap(), 0))).collect();
        CopyLayout { owners, ..CopyLayout::default() }
    }

    fn left_out(&self, directory: &Path) -> Vec<String> {
        let ignored = self.0.files(directory).unwrap().into_iter().flatten().filter(|file| file.content == b"ignored");
        let names =
            ignored.map(|file| if file.path.starts_with("private/") { "private".to_owned() } else { file.path });
        names.filter(|path| !path.is_empty()).collect()
    }

    fn is_ignored(&self, path: &Path) -> bool {
        path.starts_with("/shop/private") || self.text(path).unwrap().is_some_and(|text| text == "ignored")
    }

    fn withheld(&self, path: &Path, _: [&Path; 2], _: bool) -> Option<WithheldMount> {
        let reason = if self.0.files(path).unwrap().is_some() { WithheldMount::Outside } else { WithheldMount::Empty };
        self.is_file(Path::new("/shop/outside")).then_some(reason)
    }

    fn is_chosen_owner(&self, uid: u32) -> bool {
        uid < 500
    }

    fn is_tracked(&self, path: &Path) -> bool {
        self.files(path).unwrap().is_some_and(|files| files.iter().all(|file| file.content.starts_with(b"tracked")))
    }

    fn tracked_files(&self, path: &Path, _room: usize) -> Result<Option<TrackedFiles>, String> {
        let tracked = self.files(path)?.into_iter().flatten().filter(|file| file.content.starts_with(b"tracked"));
        let files = tracked.map(|file| TrackedFile {
            path: file.path,
            kind: SentKind::File,
            mode: file.mode,
            version: SentDigest::of(SentKind::File, &file.content).into(),
            content: None,
        });
        Ok(Some(TrackedFiles(files.collect())).filter(|_| !self.is_file(Path::new("/shop/no-git"))))
    }

    fn is_too_large(&self, path: &Path) -> bool {
        self.files(path).unwrap().iter().flatten().any(|file| file.content == b"large")
    }
}

/// Converts the service `web` with these keys. `files` are words of the form `PATH=TEXT`.
fn try_apply(live: &[Value], keys: &str, files: &str) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    try_convert(false, live, keys, files)
}

/// Portable objects have the form of a service that has run since before the `level` annotation.
fn try_convert(
    is_portable: bool,
    live: &[Value],
    keys: &str,
    files: &str,
) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    let text = format!("services: {{web: {{image: web, restart: always, {keys}}}}}\nsecrets: {{key: {{file: key}}}}");
    convert_text(is_portable, live, &text, files)
}

/// Converts `web` with these keys, and `db` with these volumes.
fn try_pair(live: &[Value], web: &str, db: &str, files: &str) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    let text = format!("services: {{db: {{image: db, volumes: [{db}]}}, web: {{image: web, {web}}}}}");
    convert_text(false, live, &text, files)
}

fn convert_text(
    is_portable: bool,
    live: &[Value],
    text: &str,
    files: &str,
) -> Result<ConvertedProject, Vec<ComposeMessage>> {
    let files = files.split_whitespace().map(|file| file.split_once('=').unwrap());
    let host = Checkout(Files(files.map(|(name, text)| (Path::new("/shop").join(name), text)).collect()));

    let files = vec![("compose.yaml", text)];
    convert(&ComposeProject { files, directory: "/shop".into(), live, is_portable, ..ComposeProject::default() }, &host)
}

fn apply(live: &[Value], volumes: &str, files: &str) -> ConvertedProject {
    try_apply(live, &format!("volumes: [{volumes}]"), files).unwrap()
}

fn objects(project: &ConvertedProject) -> Vec<Value> {
    project.objects.iter().map(|made| made.object.clone()).collect()
}

fn template(project: &ConvertedProject) -> &Value {
    &project.objects.last().unwrap().object["spec"]["template"]
}

fn kinds(project: &ConvertedProject) -> String {
    let kinds = project.steps.binds.iter().map(|bind| match (bind.kind, &bind.claim) {
        (BindKind::Copy, None) => "copy",
        (BindKind::Copy, Some(_)) => "mirror",
        (BindKind::Writable, _) => "writable",
        (BindKind::ReadOnlyVolume, _) => "view",
    });
    kinds.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_options_and_git_decide_the_kind() {
    for (volumes, files, expected) in [
        ("./conf:/conf", "conf/a=new", "writable"),
        ("./conf:/conf", "", "writable"),
        ("./conf:/conf:ro", "conf/a=new", "copy"),
        ("./conf:/conf:ro", "conf/a=large", "mirror"),
        ("./conf:/conf", "conf/a=tracked", "writable"),
        ("./a.conf:/a.conf", "a.conf=tracked", "copy"),
        ("./a.conf:/a.conf:rw", "a.conf=tracked", "writable"),
        ("./app/static:/static:ro, ./app:/app", "app/static/a=tracked", "view writable"),
        ("./data:/data:rw", "data/a=tracked", "writable"),
        ("{type: bind, source: ./data, target: /data, read_only: false}", "data/a=tracked", "writable"),
        ("./app.db:/app.db", "app.db=new", "writable"),
        ("./html:/a:ro, ./html:/b", "html/a=new", "view writable"),
        ("./data/media:/media:ro, ./data:/data", "data/media/a=new", "view writable"),
    ] {
        let project = apply(&[], volumes, files);
        assert_eq!((kinds(&project).as_str(), &project.warnings), (expected, &Vec::new()), "{volumes}");
    }
}

#[test]
fn a_tracked_directory_of_several_replicas_is_a_copy() {
    for (keys, expected) in [
        ("scale: 2, volumes: [./a:/a]", "copy"),
        ("deploy: {mode: global}, volumes: [./a:/a]", "copy"),
        ("scale: 1, volumes: [./a:/a]", "writable"),
        ("scale: 2, volumes: [./a:/a:rw]", "writable"),
    ] {
        assert_eq!(kinds(&try_apply(&[], keys, "a/b=tracked").unwrap()), expected, "{keys}");
    }
}

#[test]
fn only_a_new_directory_of_tracked_files_gets_a_note() {
    let first = apply(&[], "./a:/a", "a/b=tracked");
    assert!(bind_notes(&first.steps.binds)[0].contains(":ro would allow updates without downtime"));

    for (live, volumes, files) in [
        (objects(&first), "./a:/a", "a/b=tracked"),
        (Vec::new(), "./a:/a:rw", "a/b=tracked"),
        (Vec::new(), "./a:/a:ro", "a/b=tracked"),
        (Vec::new(), "./a:/a", "a/b=tracked a/c=new"),
        (Vec::new(), "./a:/a", "a=tracked"),
    ] {
        assert_eq!(bind_notes(&apply(&live, volumes, files).steps.binds), [""; 0], "{volumes} with {files}");
    }
}

#[test]
fn only_a_change_of_tracked_files_replaces_the_pod() {
    for (volumes, first, second, is_replaced) in [
        ("./a:/a", "a/b=tracked", "a/b=tracked2", true),
        ("./a:/a", "a/b=tracked a/c=tracked", "a/b=tracked", true),
        ("./a:/a", "", "a/b=tracked", true),
        ("./a:/a:rw", "a=tracked", "a=tracked2", true),
        ("./a:/a:ro", "a/b=tracked a/c=large", "a/b=tracked2 a/c=large", true),
        ("./a:/a", "a/b=tracked a/c=new", "a/b=tracked a/c=newer", false),
        ("./a:/a", "a/b=tracked", "a/b=tracked2 no-git=", false),
    ] {
        let before = apply(&[], volumes, first);
        let after = apply(&objects(&before), volumes, second);
        assert_eq!(template(&after) != template(&before), is_replaced, "{first} to {second}");
    }
}

#[test]
fn a_service_of_an_earlier_version_keeps_running_until_its_files_change() {
    for (volumes, kind) in [("./a:/a", "copy"), ("./a:/a:rw", "writable")] {
        let old = try_convert(true, &[], &format!("volumes: [{volumes}]"), "a/b=tracked").unwrap();
        let unchanged = apply(&objects(&old), volumes, "a/b=tracked");
        assert_eq!((kinds(&unchanged).as_str(), template(&unchanged)), (kind, template(&old)));

        let changed = apply(&objects(&unchanged), volumes, "a/b=tracked2");
        assert_ne!(template(&changed), template(&old));
        assert_eq!(template(&apply(&objects(&changed), volumes, "a/b=tracked2")), template(&changed));
    }
}

#[test]
fn an_unknown_option_is_ignored_with_a_warning() {
    let project = apply(&[], "./a:/a:roz", "a/b=new");
    assert_eq!(kinds(&project), "writable");
    assert!(project.warnings[0].to_string().contains("the unknown mount option \"roz\" is ignored"));
}

#[test]
fn another_checkout_keeps_the_mounts() {
    for (volumes, first, second) in [
        ("./a:/a", "a/b=tracked", "a/b=new"),
        ("./a:/a", "a/b=tracked a/c=new", "a/b=tracked"),
        ("./a:/a", "a=new", ""),
        ("./a:/a:ro", "a/b=large", ""),
        ("./a:/a, ./a/b:/b", "a/b/c=new", "a/b/c=tracked"),
    ] {
        let before = apply(&[], volumes, first);
        let after = apply(&objects(&before), volumes, second);
        assert_eq!(template(&after)["spec"], template(&before)["spec"], "{volumes} with {first}");
    }
}

#[test]
fn only_a_changed_option_changes_the_kind() {
    for (before, after, files, expected) in [
        ("./a:/a", "./a:/a:rw", "a=tracked", "writable"),
        ("./a:/a:ro", "./a:/a", "a/b=tracked", "writable"),
        ("./a:/a:ro", "./a:/a", "a/b=new", "writable"),
        ("./a:/a", "./a:/a:ro", "a/b=new", "copy"),
        ("./a:/a, ./a:/b:ro", "./a:/b:ro", "a/b=new", "view"),
        ("./a:/a, ./a/b:/b:ro", "./a/b:/b:ro", "a/b/c=new", "view"),
    ] {
        let live = objects(&apply(&[], before, files));
        assert_eq!(kinds(&apply(&live, after, files)), expected, "{before} to {after}");
    }
}

#[test]
fn a_clone_without_ignored_files_does_not_empty_a_copy() {
    let live = objects(&apply(&[], "./certs:/certs:ro", "certs/key=new"));
    for files in ["", "certs/.gitkeep="] {
        let errors = try_apply(&live, "volumes: [./certs:/certs:ro]", files).err().unwrap();
        assert!(errors[0].to_string().contains("this checkout is missing"), "{errors:?}");
    }
}

#[test]
fn a_copy_shows_the_writable_directories_within_it() {
    let project = apply(&[], "./site:/site:ro, ./site/uploads:/uploads", "site/index=new");
    assert_eq!(
        template(&project)["spec"]["containers"][0]["volumeMounts"][0],
        json!({"name": project.steps.binds[1].claim, "mountPath": "/site/uploads", "readOnly": true})
    );
}

#[test]
fn a_copy_does_not_store_the_writable_directories_within_it() {
    let volumes = "./site:/site:ro, ./site/uploads:/uploads";
    let with_data = apply(&[], volumes, "site/index=new site/uploads/photo=new");
    assert_eq!(objects(&with_data), objects(&apply(&[], volumes, "site/index=new")));
}

#[test]
fn only_a_chosen_owner_of_a_private_file_replaces_the_pod() {
    let before = apply(&[], "./key:/key:ro", "key=private owner=1000");
    for (files, is_kept) in [("key=private owner=501", true), ("key=private owner=70", false)] {
        let after = apply(&objects(&before), "./key:/key:ro", files);
        assert_eq!(template(&after) == template(&before), is_kept, "{files}");
    }
}

#[test]
fn a_running_service_gets_plain_copies_with_its_next_pod() {
    let keys = "secrets: [{source: key, uid: '70'}]";
    let old = try_convert(true, &[], keys, "key=private").unwrap();
    let unchanged = try_apply(&objects(&old), keys, "key=private").unwrap();
    assert_eq!(template(&unchanged), template(&old));

    let changed = try_apply(&objects(&old), &format!("{keys}, tty: true"), "key=private").unwrap();
    let changed = template(&changed);
    assert_eq!(changed["metadata"]["annotations"]["copies.compose.copepod.io/mount-0"], r#"{"uid":70}"#);
    assert_eq!(changed["spec"]["volumes"][0]["projected"]["sources"][0]["secret"]["items"][0]["mode"], 0o600);
}

#[test]
fn a_new_mount_outside_the_project_must_have_no_files() {
    for volumes in ["./a:/a", "./a:/a:ro"] {
        let errors = try_apply(&[], &format!("volumes: [{volumes}]"), "outside= a/b=new").err().unwrap();
        assert!(errors[0].to_string().contains("./a is outside the project"), "{errors:?}");

        let empty = apply(&[], volumes, "outside=");
        assert!(empty.warnings.is_empty() && empty.steps.seeds.iter().all(|seed| seed.is_withheld), "{volumes}");
    }
}

#[test]
fn a_running_mount_outside_the_project_keeps_its_content() {
    let joined = format!("key={}", "x".repeat(OBJECT_BYTES_MAX + 1));
    for (volumes, files) in [
        ("./a:/a", "a/b=tracked"),
        ("./a:/a:ro", "a/b=new a/c/d=private"),
        ("./a:/a:ro", "a/b=large"),
        ("./key:/key:ro", "key=private owner=1000"),
        ("./key:/key:ro", joined.as_str()),
    ] {
        let live = objects(&apply(&[], volumes, files));
        for (local, n_warnings) in [("outside=", 0), ("outside= a/b=other key=other", 1)] {
            let kept = apply(&live, volumes, local);
            assert!(objects(&kept) == live && kept.steps.seeds.is_empty(), "{volumes} with {local}");
            assert_eq!(kept.warnings.len(), n_warnings, "{volumes} with {local}");
        }
    }
}

#[test]
fn a_running_copy_keeps_an_ignored_file_only_with_a_mount_of_its_own() {
    let live = objects(&apply(&[], "./a:/a:ro", "a/b=tracked a/c=new"));
    let files = "a/b=tracked a/c=ignored a/d=tracked";

    let steps = apply(&live, "./a:/a:ro", files).steps;
    assert_eq!(Vec::from_iter(steps.left_out), ["a/c"]);
    assert_eq!(Vec::from_iter(steps.removed_files.iter().map(|it| (&*it.summary, it.is_ignored))), [("c", true)]);

    let steps = apply(&live, "./a:/a:ro, ./a/c:/a/c:ro", files).steps;
    assert!(steps.left_out.is_empty() && steps.removed_files.is_empty());
}

#[test]
fn an_ignored_file_that_is_only_read_stays_out_of_the_volume_above_it() {
    let project = try_pair(&[], "volumes: ['.:/www']", "./key:/k:ro", "index=tracked key=ignored").unwrap();
    assert_eq!(kinds(&project), "copy writable");
    assert!(project.steps.seeds[0].sub_paths.is_empty());

    let within_ignored = try_pair(&[], "volumes: [./private:/a]", "./private/key:/k:ro", "private/key=new").unwrap();
    assert_eq!(kinds(&within_ignored), "view writable");
}

#[test]
fn a_service_must_hide_or_specify_the_ignored_paths_of_others() {
    const HIDE: &str = "`tmpfs: [/www/private/db]`";
    let (writer, reader, data) = ("./private/db:/db", "./private/db:/db:ro", "private/db/a=new");
    for (web, db, files, expected) in [
        ("volumes: ['.:/www']", writer, data, Some(HIDE)),
        ("volumes: ['.:/www']", writer, "", Some("`./private/db:/www/private/db`")),
        ("volumes: ['.:/www:ro']", writer, "", Some("`./private/db:/www/private/db:ro`")),
        ("volumes: ['.:/www']", reader, data, Some(HIDE)),
        ("volumes: ['.:/www']", "./key:/key", "key=ignored", Some("mount only the directories")),
        ("volumes: ['.:/www']", reader, "", None),
        ("volumes: ['.:/www']", "./public:/db", "public/a=new", None),
        ("volumes: ['.:/www'], tmpfs: [/www/private/db]", writer, data, None),
        ("volumes: ['.:/www:ro'], tmpfs: [/www/private/db]", writer, data, None),
        ("volumes: ['.:/www', /www/private]", writer, data, None),
        ("volumes: ['.:/www', ./private/db:/www/private/db]", writer, data, None),
        ("volumes: ['.:/www'], volumes_from: [db]", writer, data, None),
        ("volumes: [./private:/www]", writer, data, None),
    ] {
        let refusal = try_pair(&[], web, db, &format!("index=tracked {files}")).err().map(|all| all[0].to_string());
        assert_eq!(refusal.is_some(), expected.is_some(), "{web} and {db}: {refusal:?}");
        assert!(refusal.iter().zip(expected).all(|(text, part)| text.contains(part)), "{refusal:?}");
    }
}

/// Returns the pod template of `web`.
fn web_template(project: &ConvertedProject) -> Value {
    let web = objects(project).into_iter().find(|it| it["kind"] == "Deployment" && it["metadata"]["name"] == "web");
    web.unwrap()["spec"]["template"].clone()
}

fn web_has_claim(project: &ConvertedProject) -> bool {
    web_template(project)["spec"]["volumes"].to_string().contains("persistentVolumeClaim")
}

#[test]
fn a_copy_gets_no_claim_that_a_tmpfs_covers() {
    for (web, expected) in [
        ("volumes: ['.:/srv/www:ro'], tmpfs: [/srv/www/data/db]", false),
        ("volumes: ['.:/srv/www:ro'], tmpfs: '/srv/www/data/:size=1m'", false),
        ("volumes: ['.:/srv/www:ro', {type: tmpfs, target: /srv/www/data/db}]", false),
        ("volumes: ['.:/srv/www:ro'], tmpfs: [/srv, /srv/www/dat, /srv/www/data/db/tmp]", true),
    ] {
        let project = try_pair(&[], web, "./data/db:/db", "index=tracked").unwrap();
        assert_eq!(web_has_claim(&project), expected, "{web}");

        let again = try_pair(&objects(&project), web, "./data/db:/db", "index=tracked").unwrap();
        assert_eq!(web_template(&again), web_template(&project), "{web}");
    }
}

#[test]
fn a_running_pod_keeps_a_covered_claim_until_it_is_replaced() {
    let pair = |live: &[Value], web: &str| try_pair(live, web, "./data:/db", "index=tracked").unwrap();

    // With its tmpfs moved over the PVC, this is a template that declares the PVC without mounting it.
    let mut live = objects(&pair(&[], "volumes: ['.:/www:ro'], tmpfs: [/other]"));
    let web = live.iter_mut().find(|it| it["kind"] == "Deployment" && it["metadata"]["name"] == "web").unwrap();
    let mounts = web["spec"]["template"]["spec"]["containers"][0]["volumeMounts"].as_array_mut().unwrap();
    mounts.retain(|mount| mount["mountPath"] != "/www/data");
    mounts.iter_mut().find(|mount| mount["mountPath"] == "/other").unwrap()["mountPath"] = json!("/www/data");

    // The template's hash and tracked files are still those of a mounted PVC. Under another name, it is converted
    // again without being compared.
    web["metadata"]["name"] = json!("other");
    let keys = "volumes: ['.:/www:ro'], tmpfs: [/www/data]";
    let running = pair(&live, keys);
    assert!(web_has_claim(&running));

    let live = objects(&running);
    assert_eq!(web_template(&pair(&live, keys)), web_template(&running));
    assert!(!web_has_claim(&pair(&live, &format!("{keys}, tty: true"))));
}

#[test]
fn a_running_service_keeps_the_ignored_paths_of_others_with_a_warning() {
    let (web, db) = ("volumes: ['.:/www']", "./key:/k:ro");
    let live = objects(&try_pair(&[], web, db, "index=tracked key=new").unwrap());

    let kept = try_pair(&live, web, db, "index=tracked key=ignored").unwrap();
    assert_eq!(kinds(&kept), "view writable");
    assert!(kept.warnings.iter().any(|it| it.to_string().contains("web can read ./key")), "{:?}", kept.warnings);
    assert!(try_pair(&live, web, "./key:/k:ro, ./private:/db", "index=tracked key=ignored").is_err());
}

#[test]
fn the_list_of_what_is_left_out_has_its_exceptions() {
    let steps = apply(&[], "'.:/www', ./private/db:/db", "index=tracked private/a=ignored private/db/a=new").steps;
    assert_eq!(Vec::from_iter(steps.left_out), ["private (except private/db)"]);
}

#[test]
fn an_ignored_file_is_listed_if_a_service_above_it_does_not_mount_it() {
    for (web, expected) in [
        ("volumes: ['.:/app']", "key"),
        ("volumes: ['.:/app', './key:/app/key:ro']", ""),
        ("volumes: ['.:/app'], volumes_from: [db]", ""),
        ("tty: true", ""),
    ] {
        let project = try_pair(&[], web, "'.:/app', './key:/app/key:ro'", "index=tracked key=ignored").unwrap();
        assert_eq!(Vec::from_iter(project.steps.left_out).join(" "), expected, "{web}");
    }
}

#[test]
fn a_running_copy_loses_an_ignored_file_that_only_another_service_mounts() {
    let web = "volumes: ['./a:/a:ro']";
    let live = objects(&try_pair(&[], web, "./a:/a:ro", "a/b=tracked a/c=new").unwrap());

    let steps = try_pair(&live, web, "./a:/a:ro, ./a/c:/a/c:ro", "a/b=tracked a/c=ignored").unwrap().steps;
    assert_eq!(Vec::from_iter(steps.removed_files.iter().map(|it| (&*it.service, &*it.summary))), [("web", "c")]);
}

#[test]
fn each_copied_file_is_compared_with_the_running_one() {
    let keys = "volumes: [./a:/a:ro], secrets: [key]";
    let live = objects(&try_apply(&[], keys, "a/b=one a/c=one key=one").unwrap());

    let steps = try_apply(&live, keys, "a/b=one a/c=two a/d=two key=two").unwrap().steps;
    let found = Vec::from_iter(steps.copied_files.values().map(|file| (&*file.name, file.is_unchanged)));
    assert_eq!(found, [("b", Some(true)), ("c", Some(false)), ("d", None), ("", Some(false))]);
}
