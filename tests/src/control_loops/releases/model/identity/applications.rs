//! The applications of the namespace, and the steps that both the model and the product take.

use std::fmt;

use Form::{Compose, Manifests, NamedCompose, PipedSecret};

/// A path below `/src` or `/ci` is the top of a Git checkout.
pub(super) static APPLICATIONS: [Application; 15] = [
    Application { clone: Some("/ci/shop-copy"), ..Application::new("shop", Compose, "/src/shop") },
    Application {
        clone: Some("/ci/build"),
        file: Some("compose.yaml"),
        ..Application::new("bank", Compose, "/src/bank")
    },
    Application::new("notes", Compose, "/srv/notes"),
    Application {
        folder: "deploy",
        clone: Some("/ci/job"),
        ..Application::new("forum", NamedCompose("forum"), "/src/forum")
    },
    // Its project has the name of another application's checkout.
    Application { file: Some("compose.yaml"), ..Application::new("inbox", NamedCompose("mail"), "/src/inbox") },
    Application { clone: Some("/ci/wiki-copy"), ..Application::new("wiki", Manifests, "/src/wiki") },
    Application::new("blog", Manifests, "/src/blog"),
    Application { folder: "k8s", clone: Some("/ci/work"), ..Application::new("api", Manifests, "/src/api") },
    Application { folder: "k8s", ..Application::new("mail", Manifests, "/src/mail") },
    Application { folder: "k8s", ..Application::new("cache", Manifests, "/srv/cache") },
    Application { file: Some("app.yaml"), clone: Some("/ci/hi"), ..Application::new("hello", Manifests, "/src/hello") },
    Application { folder: "deploy", file: Some("app.yaml"), ..Application::new("status", Manifests, "/src/status") },
    Application { file: Some("app.yaml"), ..Application::new("proxy", Manifests, "/srv/proxy") },
    Application { file: Some("-"), ..Application::new("token", PipedSecret, "/home/ada") },
    Application { file: Some("-"), ..Application::new("password", PipedSecret, "/home/bob") },
];

/// The checkout of a repository from which nothing is ever applied.
pub(super) const STRANGER: &str = "/src/stranger";

/// It has the Deployments `NAME-web` and `NAME-worker`, or else the Secret `NAME`.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Application {
    pub name: &'static str,
    pub form: Form,
    pub top: &'static str,
    /// The top of a clone.
    pub clone: Option<&'static str>,
    /// The directory of its files, relative to the top.
    pub folder: &'static str,
    /// The file that `-f` names instead of the folder.
    pub file: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Form {
    /// The project is named after its folder.
    Compose,
    NamedCompose(&'static str),
    Manifests,
    PipedSecret,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct CheckoutStep {
    pub application: &'static Application,
    /// The top of its checkout, or of the clone.
    pub top: &'static str,
    pub place: Place,
    pub command: CheckoutCommand,
}

/// The working directory within a checkout.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Place {
    Top,
    Folder,
    /// A subdirectory that has none of the application's files.
    Elsewhere,
}

/// The number of a step is the version that it applies, or the value that it sets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CheckoutCommand {
    Apply {
        has_worker: bool,
        prunes: bool,
    },
    Rollback,
    /// It names the first workload, or the Secret.
    RollbackByName,
    EnvSet,
    Delete,
    /// `delete -f` in `STRANGER`, whose files have objects with the names of this application's.
    DeleteNamesakes,
}

/// What a Deployment runs, or what a Secret holds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Deployed {
    pub version: usize,
    /// The value of the variable in a Compose file. It is 0 if none is set.
    pub variable: usize,
}

impl Application {
    const fn new(name: &'static str, form: Form, top: &'static str) -> Application {
        Application { name, form, top, clone: None, folder: "", file: None }
    }

    pub fn is_compose(&self) -> bool {
        matches!(self.form, Compose | NamedCompose(_))
    }

    pub fn workloads(&self) -> [String; 2] {
        ["web", "worker"].map(|role| format!("{}-{role}", self.name))
    }
}

impl fmt::Debug for Application {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}

impl CheckoutStep {
    /// Returns whether the working directory has the application's files.
    pub fn is_in_folder(&self) -> bool {
        self.place == Place::Folder || self.place == Place::Top && self.application.folder.is_empty()
    }
}

pub(super) fn is_in_git(top: &str) -> bool {
    top.starts_with("/src/") || top.starts_with("/ci/")
}
