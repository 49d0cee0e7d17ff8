//! Decides which builds run, for which architecture, and in which order.
//!
//! An image is built after the images of the project that it uses. Otherwise it would get their previous versions, which
//! the engine still has. `depends_on` and then the order of the file decide the rest.

use copepod_api::pushed_images::complete_name;
use copepod_compose::{BuildRecipe, ComposeBuild};

use super::dockerfile::{self, BaseImage, FinalBase};

/// One run of the builder.
pub struct PlannedBuild<'a> {
    /// The builds that differ only in the names of their images. There is at least one.
    pub alike: Vec<&'a ComposeBuild>,
    pub recipe: &'a BuildRecipe,
    pub architecture: &'a str,
    /// The images that it reads from earlier builds.
    pub built_bases: Vec<BaseImage>,
    /// The other images that it is known to read.
    pub outside_bases: Vec<BaseImage>,
    /// The outside image at the bottom of the result, directly or through earlier builds.
    pub final_base: Option<FinalBase>,
}

/// `read` returns the text of a Dockerfile, if this machine has it.
pub fn plan<'a>(
    builds: &'a [ComposeBuild],
    node_architecture: &'a str,
    read: impl Fn(&BuildRecipe) -> Option<String>,
) -> Result<Vec<PlannedBuild<'a>>, String> {
    let mut left: Vec<PlannedBuild<'a>> = Vec::new();
    for build in builds {
        match left.iter_mut().find(|other| *other.recipe == build.recipe) {
            Some(other) => other.alike.push(build),
            None => left.push(PlannedBuild {
                alike: vec![build],
                recipe: &build.recipe,
                architecture: architecture(&build.recipe, node_architecture),
                built_bases: Vec::new(),
                outside_bases: Vec::new(),
                final_base: None,
            }),
        }
    }

    for index in 0..left.len() {
        let build = &left[index];
        let mut built_bases = Vec::new();
        let mut outside_bases = Vec::new();
        let text = read(build.recipe).unwrap_or_default();
        let final_base = build.written_final_base(&text);
        for base in build.bases(&text) {
            // A build that reads its own name means the previous version.
            match left.iter().find(|other| other.makes(&base.name) && !build.makes(&base.name)) {
                Some(other) if other.architecture != build.architecture && !base.has_own_platform => {
                    return Err(format!(
                        "{} is built for {}, but its base {} for {}; give both services the same `platform`",
                        build.names(),
                        build.architecture,
                        base.name,
                        other.architecture
                    ));
                }
                Some(_) => built_bases.push(base),
                None => outside_bases.push(base),
            }
        }
        left[index].built_bases = built_bases;
        left[index].outside_bases = outside_bases;
        left[index].final_base = final_base;
    }

    let mut ordered: Vec<PlannedBuild<'a>> = Vec::new();
    while !left.is_empty() {
        let is_left = |image: &str| left.iter().any(|other| other.makes(image));
        let has_bases = |build: &PlannedBuild| build.built_bases.iter().all(|base| !is_left(&base.name));
        let is_due = |build: &PlannedBuild| {
            let mut dependencies = build.alike.iter().flat_map(|it| &it.after);
            has_bases(build) && dependencies.all(|image| build.makes(image) || !is_left(image))
        };

        let Some(next) = left.iter().position(is_due).or_else(|| left.iter().position(has_bases)) else {
            let names: Vec<String> = left.iter().map(PlannedBuild::names).collect();
            return Err(format!(
                "none of these images can be built first, because each uses another: {}",
                names.join(", ")
            ));
        };
        let mut build = left.remove(next);
        if let Some(own) = &build.final_base
            && let Some(earlier) = ordered.iter().find(|earlier| earlier.makes(&own.name))
        {
            let inherit =
                |base: FinalBase| FinalBase { n_added_layers: base.n_added_layers + own.n_added_layers, ..base };
            build.final_base = earlier.final_base.clone().map(inherit);
        }
        ordered.push(build);
    }
    Ok(ordered)
}

impl PlannedBuild<'_> {
    /// Returns the names of its images, for messages.
    pub fn names(&self) -> String {
        self.alike.iter().map(|build| build.image.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Returns all names that the result gets in the engine.
    pub fn tags(&self) -> impl Iterator<Item = &String> {
        self.alike.iter().flat_map(|build| std::iter::once(&build.image).chain(&build.tags))
    }

    /// Returns whether this reference means the result. Podman puts `localhost/` before a name without a registry.
    pub fn makes(&self, image: &str) -> bool {
        let short = image.strip_prefix("localhost/").unwrap_or(image);
        !image.contains('@') && self.tags().any(|tag| is_same_name(tag, image) || is_same_name(tag, short))
    }

    fn written_final_base(&self, text: &str) -> Option<FinalBase> {
        let BuildRecipe { target, variables, contexts, .. } = self.recipe;
        let mut base = dockerfile::final_base(text, target.as_deref(), variables, self.architecture)?;
        if let Some((_, source)) = contexts.iter().find(|(name, _)| is_same_name(name, &base.name)) {
            base.name = source.strip_prefix(BuildRecipe::IMAGE_SCHEME)?.to_owned();
        }
        (base.name != "scratch").then_some(base)
    }

    fn bases(&self, text: &str) -> Vec<BaseImage> {
        let BuildRecipe { target, variables, contexts, .. } = self.recipe;
        let written = dockerfile::base_images(text, target.as_deref(), variables, self.architecture);

        // A context replaces the image or stage with its name.
        let mut bases = written.clone();
        bases.retain(|base| !contexts.keys().any(|name| is_same_name(name, &base.name)));
        for (name, source) in contexts {
            let Some(image) = source.strip_prefix(BuildRecipe::IMAGE_SCHEME) else { continue };
            let has_own_platform = written.iter().any(|base| base.has_own_platform && is_same_name(name, &base.name));
            bases.push(BaseImage { name: image.to_owned(), has_own_platform });
        }
        bases
    }
}

fn is_same_name(one: &str, other: &str) -> bool {
    complete_name(one).is_some_and(|name| Some(name) == complete_name(other))
}

/// A service keeps its architecture, because its volumes are on nodes of that architecture.
fn architecture<'a>(recipe: &'a BuildRecipe, of_node: &'a str) -> &'a str {
    let allowed = &recipe.architectures;
    let mut preferred = recipe.previous_architecture.as_deref().into_iter().chain([of_node]);
    preferred.find(|name| allowed.is_empty() || allowed.iter().any(|it| it == name)).unwrap_or_else(|| &allowed[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(image: &str, dockerfile: &str) -> ComposeBuild {
        let recipe = BuildRecipe { input: Some(dockerfile.to_owned()), ..BuildRecipe::default() };
        ComposeBuild { image: image.to_owned(), recipe, ..ComposeBuild::default() }
    }

    fn after(mut build: ComposeBuild, image: &str) -> ComposeBuild {
        build.after.insert(image.to_owned());
        build
    }

    fn order(builds: &[ComposeBuild]) -> Result<String, String> {
        let planned = plan(builds, "amd64", |recipe| recipe.input.clone())?;
        Ok(planned.iter().map(PlannedBuild::names).collect::<Vec<_>>().join("; "))
    }

    #[test]
    fn a_base_is_built_first_whatever_the_file_and_depends_on_say() {
        let lib = || build("lib", "FROM debian");
        let mut with_context = build("web", "FROM base");
        with_context.recipe.contexts.insert("base".into(), "docker-image://lib".into());
        let mut replaced = build("web", "FROM lib");
        replaced.recipe.contexts.insert("lib".into(), "/lib".into());

        for (builds, expected) in [
            ([build("web", "FROM node"), lib()], "web; lib"),
            ([build("web", "FROM debian"), lib()], "web, lib"),
            ([build("web", "FROM docker.io/library/lib:latest"), lib()], "lib; web"),
            ([build("web", "FROM localhost/lib"), after(lib(), "web")], "lib; web"),
            ([after(build("web", ""), "lib"), lib()], "lib; web"),
            ([build("web", "FROM lib:1\nCOPY --from=web / /"), lib()], "web; lib"),
            ([with_context, lib()], "lib; web"),
            ([replaced, lib()], "web; lib"),
        ] {
            assert_eq!(order(&builds).as_deref(), Ok(expected), "{:?}", builds[0].recipe.input);
        }
    }

    #[test]
    fn the_final_base_is_found_through_stages_and_earlier_builds() {
        for (text, expected) in [
            ("FROM golang AS tools\nRUN make\nFROM debian\nENV A=1\nCOPY --from=tools / /", Some(("debian", 1))),
            ("FROM node AS node\nWORKDIR /a\nFROM node\nRUN make", Some(("node", 2))),
            ("FROM lib\nADD a /", Some(("alpine", 2))),
            ("FROM scratch\nCOPY --from=lib / /", None),
            ("FROM $UNKNOWN", None),
        ] {
            let builds = [build("web", text), build("lib", "FROM alpine\nRUN make")];
            let planned = plan(&builds, "amd64", |recipe| recipe.input.clone()).unwrap();
            let base = planned.iter().find(|build| build.makes("web")).unwrap().final_base.as_ref();
            assert_eq!(base.map(|base| (base.name.as_str(), base.n_added_layers)), expected, "{text}");
        }
    }

    #[test]
    fn builds_that_cannot_get_their_new_bases_are_refused() {
        assert!(order(&[build("a", "FROM b"), build("b", "FROM a")]).unwrap_err().ends_with("a, b"));

        for (text, is_refused) in [("FROM lib", true), ("FROM --platform=linux/amd64 lib", false)] {
            let mut web = build("web", text);
            web.recipe.architectures = vec!["arm64".into()];
            assert_eq!(order(&[web, build("lib", "FROM debian")]).is_err(), is_refused, "{text}");
        }
    }

    #[test]
    fn the_file_goes_before_the_previous_build_and_that_before_the_node() {
        for (allowed, previous, expected) in [
            ("", None, "amd64"),
            ("", Some("arm64"), "arm64"),
            ("amd64", Some("arm64"), "amd64"),
            ("arm64", None, "arm64"),
            ("arm64 amd64", None, "amd64"),
        ] {
            let recipe = BuildRecipe {
                architectures: allowed.split_whitespace().map(str::to_owned).collect(),
                previous_architecture: previous.map(str::to_owned),
                ..BuildRecipe::default()
            };
            assert_eq!(architecture(&recipe, "amd64"), expected, "{allowed} {previous:?}");
        }
    }
}
