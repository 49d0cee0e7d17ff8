//! Cases that the random sequences do not reach: the names that select a project, and projects that have moved.

use copepod_api::projects::ApplySetName;
use copepod_project::{
    checkout::ProjectCheckout,
    identity::ProjectUse::{Releases, SetVariables},
    paths::{SourcePath, SourcePaths},
};

use super::{checkouts::workload, product::IdentityProduct};

#[test]
fn a_project_is_selected_by_any_name_that_users_see() {
    let mut product = IdentityProduct::new(None);
    product.apply(&directory("shop", &[("Deployment", "web"), ("StatefulSet", "db")]), false).unwrap();
    product.apply(&directory("wiki", &[("Deployment", "db"), ("Deployment", "shop")]), false).unwrap();
    product.apply(&directory("/srv/blog", &[("Deployment", "posts")]), false).unwrap();
    product.apply(&directory("/srv/blog", &[("Deployment", "feed"), ("Deployment", "posts")]), false).unwrap();
    let blog = ApplySetName("/srv/blog").project();

    for (case, name, usage, expected) in [
        ("a stored name with a hash", &*blog, Releases, Some(&*blog)),
        ("a stored name that is also another project's workload", "shop", Releases, Some("shop")),
        ("a title", "posts", Releases, Some(&blog)),
        ("a workload that is not the title", "feed", Releases, Some(&blog)),
        ("a workload of a named project", "web", Releases, Some("shop")),
        ("workloads of two projects", "db", Releases, None),
        ("one of those with its type", "statefulset/db", Releases, Some("shop")),
        ("the other with its type", "deployment/db", Releases, Some("wiki")),
        ("an unknown name", "mail", Releases, Some("mail")),
        ("variables for a new project that is named like a workload", "web", SetVariables, Some("web")),
    ] {
        assert_eq!(product.project_named(name, usage).ok().as_deref(), expected, "{case}");
    }
}

#[test]
fn a_project_whose_workloads_have_all_moved_is_no_candidate() {
    let [web, db] = ["web", "db"].map(|name| ("Deployment", name));
    let mut product = IdentityProduct::new(None);
    let chosen = |product: &IdentityProduct| product.project(&directory("/home/ada", &[]), None, Releases).ok();
    product.apply(&directory("shop/old", &[web, db]), false).unwrap();

    product.apply(&directory("shop/new", &[web]), false).unwrap();
    assert_eq!(chosen(&product), None, "the old project still has a workload");

    product.apply(&directory("shop/new", &[web, db]), false).unwrap();
    assert_eq!(chosen(&product).as_deref(), Some("shop-new"));
    assert_eq!(product.project_named("shop-old", Releases).unwrap(), "shop-old", "its name still selects it");
}

#[test]
fn several_projects_are_listed_instead_of_guessed() {
    let file = |path: &str, name| {
        let paths = SourcePaths { paths: vec![SourcePath::File(path.into())], ..SourcePaths::default() };
        ProjectCheckout { paths, ..directory("", &[("Deployment", name)]) }
    };
    let mut product = IdentityProduct::new(None);
    product.apply(&directory("shop", &[("Deployment", "web")]), false).unwrap();
    product.apply(&file("blog/posts.yaml", "posts"), false).unwrap();

    for usage in [Releases, SetVariables] {
        let error = product.project(&directory("/home/ada", &[]), None, usage).unwrap_err();
        assert!(error.contains("has several projects") && error.contains("posts") && error.contains("shop"), "{error}");
    }
    assert_eq!(product.project(&directory("shop", &[]), None, Releases).unwrap(), "shop");
}

/// Returns a directory with workloads of these kinds and names.
fn directory(path: &str, workloads: &[(&str, &str)]) -> ProjectCheckout {
    let paths = SourcePaths { paths: vec![SourcePath::Directory(path.into())], ..SourcePaths::default() };
    let manifests = workloads.iter().map(|(kind, name)| workload(kind, name, 1)).collect();
    ProjectCheckout { paths, compose: Vec::new(), manifests }
}
