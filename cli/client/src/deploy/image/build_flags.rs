//! Writes a recipe as the flags that a builder understands.

use copepod_compose::BuildRecipe;

/// What kind of builder a `build` command is. Its help shows that, and its name does not: `docker` may be Podman.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuilderDialect {
    /// Buildx, with the BuildKit in an engine that has the classic image store.
    ClassicStore,
    /// Buildx, with the BuildKit in an engine that has the containerd store.
    ContainerdStore,
    /// Buildx, with a BuildKit that runs outside the engine and cannot read its images.
    SeparateBuildKit,
    /// Buildah from version 1.27, or Podman from version 4.3.
    Buildah,
    /// Docker without Buildx, or an earlier Buildah or Podman.
    Legacy,
}

#[derive(Default)]
pub struct BuildFlags {
    /// The context is the last one.
    pub arguments: Vec<String>,
    /// The caches that the builder cannot use. The Compose specification says to build without them.
    pub unused_caches: Vec<String>,
}

impl BuilderDialect {
    pub fn is_buildx(self) -> bool {
        !matches!(self, BuilderDialect::Buildah | BuilderDialect::Legacy)
    }

    /// `built` returns the reference of an image that an earlier build has made.
    pub fn flags(self, recipe: &BuildRecipe, built: impl Fn(&str) -> Option<String>) -> BuildFlags {
        let mut arguments = recipe.flags.clone();
        let file = recipe.input.as_ref().map(|_| "-").or(recipe.dockerfile.as_deref());
        arguments.extend(file.map(|file| format!("--file={file}")));
        arguments.extend(recipe.target.iter().map(|target| format!("--target={target}")));
        arguments.extend(recipe.variables.iter().map(|(name, value)| format!("--build-arg={name}={value}")));

        for (name, source) in &recipe.contexts {
            arguments.push(match source.strip_prefix(BuildRecipe::IMAGE_SCHEME).and_then(&built) {
                Some(image) => format!("--build-context={name}={}{image}", BuildRecipe::IMAGE_SCHEME),
                None => format!("--build-context={name}={source}"),
            });
        }

        // The other builders need no permission for the host's network, and have no other entitlement.
        if self.is_buildx() {
            arguments.extend(recipe.entitlements.iter().map(|name| format!("--allow={name}")));
            arguments.extend(recipe.uncached_stages.iter().map(|stage| format!("--no-cache-filter={stage}")));
        } else if !recipe.uncached_stages.is_empty() {
            arguments.push("--no-cache".to_owned());
        }

        let mut unused_caches = Vec::new();
        let imports = recipe.cache_from.iter().map(|cache| ("from", cache, self.cache_source(cache)));
        let exports = recipe.cache_to.iter().map(|cache| ("to", cache, self.cache_destination(cache)));
        for (direction, cache, value) in imports.chain(exports) {
            match value {
                Some(value) => arguments.push(format!("--cache-{direction}={value}")),
                // The other fields may contain a token.
                None => {
                    unused_caches.push(format!("cache_{direction} of type {}", field(cache, "type").unwrap_or("?")))
                }
            }
        }

        arguments.extend(["--".to_owned(), recipe.context.clone()]);
        BuildFlags { arguments, unused_caches }
    }

    /// Says which caches this builder can use.
    pub fn cache_advice(self) -> &'static str {
        match self {
            BuilderDialect::ClassicStore => {
                "turn on Docker's containerd store, or select a builder with BUILDX_BUILDER"
            }
            BuilderDialect::Buildah => "this builder takes only a registry's repository, without a tag",
            BuilderDialect::Legacy => "use Docker with Buildx",
            _ => "select a builder with BUILDX_BUILDER",
        }
    }

    fn cache_source(self, cache: &str) -> Option<String> {
        match self {
            BuilderDialect::Buildah => repository(cache),
            BuilderDialect::Legacy => field(cache, "ref").map(str::to_owned),
            // BuildKit continues without a source that it cannot read.
            _ => Some(cache.to_owned()),
        }
    }

    fn cache_destination(self, cache: &str) -> Option<String> {
        match (self, field(cache, "type")) {
            (BuilderDialect::Buildah, _) => repository(cache),
            (BuilderDialect::Legacy, _) => None,
            (_, Some("inline")) => Some(cache.to_owned()),
            (BuilderDialect::SeparateBuildKit, _)
            | (BuilderDialect::ContainerdStore, Some("local" | "registry" | "gha")) => {
                // A laptop usually may not write to the cache of a CI job, and must still be able to deploy.
                let default = if field(cache, "ignore-error").is_none() { ",ignore-error=true" } else { "" };
                Some(format!("{cache}{default}"))
            }
            _ => None,
        }
    }
}

fn field<'a>(cache: &'a str, name: &str) -> Option<&'a str> {
    cache.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Returns the reference of a cache in a registry, unless it has a tag or a digest.
fn repository(cache: &str) -> Option<String> {
    let reference = field(cache, "ref")?;
    (!reference.rsplit('/').next()?.contains(':')).then(|| reference.to_owned())
}

#[cfg(test)]
mod tests {
    use super::{BuilderDialect::*, *};

    #[test]
    fn a_builder_gets_only_the_caches_that_it_can_use() {
        let tagged = "type=registry,ref=host:5000/web:cache";
        for (dialect, cache, source, destination) in [
            (ClassicStore, "type=inline", Some("type=inline"), Some("type=inline")),
            (ClassicStore, tagged, Some(tagged), None),
            (ContainerdStore, "type=gha", Some("type=gha"), Some("type=gha,ignore-error=true")),
            (ContainerdStore, "type=s3", Some("type=s3"), None),
            (SeparateBuildKit, "type=s3", Some("type=s3"), Some("type=s3,ignore-error=true")),
            (Buildah, "type=registry,ref=host:5000/web", Some("host:5000/web"), Some("host:5000/web")),
            (Buildah, tagged, None, None),
            (Legacy, tagged, Some("host:5000/web:cache"), None),
            (Legacy, "type=local,src=/cache", None, None),
        ] {
            assert_eq!(dialect.cache_source(cache).as_deref(), source, "{dialect:?} {cache}");
            assert_eq!(dialect.cache_destination(cache).as_deref(), destination, "{dialect:?} {cache}");
        }
    }

    #[test]
    fn a_context_gets_the_result_of_its_build_and_only_buildx_gets_its_own_flags() {
        let contexts = [("a", "docker-image://lib"), ("b", "docker-image://node")];
        let recipe = BuildRecipe {
            context: "/shop".into(),
            contexts: contexts.map(|(name, source)| (name.to_owned(), source.to_owned())).into(),
            entitlements: vec!["network.host".into()],
            uncached_stages: vec!["assets".into()],
            ..BuildRecipe::default()
        };

        let common = "--build-context=a=docker-image://new --build-context=b=docker-image://node";
        for (dialect, own) in [(ClassicStore, "--allow=network.host --no-cache-filter=assets"), (Buildah, "--no-cache")]
        {
            let flags = dialect.flags(&recipe, |image| (image == "lib").then(|| "new".to_owned()));
            assert_eq!(flags.arguments.join(" "), format!("{common} {own} -- /shop"));
        }
    }
}
