//! What the path of an Ingress matches, and what becomes of it.

use copepod_api::k8s_openapi::api::networking::v1::HTTPIngressPath;
use copepod_routes::{PathMatch, PathRewrite, Rewrite, RouteAction, RouteMatch};

use crate::{
    ingress_annotations::IngressOptions,
    ingress_outline::{IngressOutline, PathRule},
    parts::{DEFAULT_FORM, PREFIX_FORM, RankedMatch},
    patterns::has_alternatives,
};

/// A path with one of these was written as a regular expression.
const PATTERN_MARKS: [char; 5] = ['(', '[', '*', '\\', '$'];

#[derive(Clone, Copy)]
pub(crate) struct IngressPaths<'a> {
    options: &'a IngressOptions,
    /// ingress-nginx and Traefik take `ImplementationSpecific` for a prefix of the text: `/shop` matches `/shops`.
    has_text_prefixes: bool,
    is_beside_regex: bool,
}

/// What an action has of its path. Paths share their action if this and their backend are the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathTreatment<'a> {
    rewrite_target: Option<&'a str>,
    cookie_path: Option<&'a str>,
}

fn text_of(path: &HTTPIngressPath) -> &str {
    path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/")
}

impl<'a> IngressPaths<'a> {
    pub fn new(options: &'a IngressOptions, outline: &IngressOutline) -> IngressPaths<'a> {
        let has_text_prefixes = outline.is_for("nginx") || outline.is_for("traefik");
        IngressPaths { options, has_text_prefixes, is_beside_regex: false }
    }

    /// How paths are read where another Ingress of the host has `use-regex` or `rewrite-target`, if that differs for one of them.
    /// As in ingress-nginx, those that are written as patterns are patterns then.
    pub fn beside_regex(self, rules: &[PathRule<'_>]) -> Option<IngressPaths<'a>> {
        let beside = IngressPaths { is_beside_regex: true, ..self };
        let differs = |path: &HTTPIngressPath| beside.may_be_pattern(path) != self.may_be_pattern(path);
        (self.options.canary.is_none() && rules.iter().filter_map(|(path, _)| *path).any(differs)).then_some(beside)
    }

    /// ingress-nginx does not rewrite a path that is written like its target.
    fn rewrite_target(self, path: &HTTPIngressPath) -> Option<&'a str> {
        self.options.rewrite_target.as_deref().filter(|target| *target != text_of(path))
    }

    fn may_be_pattern(self, path: &HTTPIngressPath) -> bool {
        self.options.uses_regex
            || self.rewrite_target(path).is_some()
            || self.is_beside_regex && text_of(path).contains(PATTERN_MARKS)
    }

    /// As in ingress-nginx, patterns and prefixes are ordered by the length of what is written. `None` is the default backend.
    pub fn ranked(self, path: Option<&HTTPIngressPath>) -> RankedMatch {
        let mut ranked = RankedMatch::of(RouteMatch::default());
        let Some(path) = path else {
            ranked.rank.form = DEFAULT_FORM;
            return ranked;
        };
        let text = text_of(path);
        let is_pattern = self.may_be_pattern(path) && text != "/";
        if path.path_type == "Exact" && !(is_pattern && text.contains(PATTERN_MARKS)) {
            return RankedMatch::of(RouteMatch { path: PathMatch::Exact(text.to_owned()), ..RouteMatch::default() });
        }
        let is_text_prefix =
            self.has_text_prefixes && path.path_type == "ImplementationSpecific" && !text.ends_with('/');
        // Patterns ignore case, and whatever follows.
        ranked.matches.path = match text.strip_suffix('$') {
            _ if is_pattern && has_alternatives(text) => PathMatch::Pattern(format!("(?i)(?:{text}).*")),
            Some(whole) if is_pattern && !whole.ends_with('\\') => PathMatch::Pattern(format!("(?i){whole}")),
            _ if is_pattern => PathMatch::Pattern(format!("(?i){text}.*")),
            _ if is_text_prefix => {
                // Gateways look for guards on the path in lower case.
                let has_capitals = self.options.is_guarded() && text.contains(|it: char| it.is_ascii_uppercase());
                let flags = if has_capitals { "(?i)" } else { "" };
                PathMatch::Pattern(format!("{flags}{}.*", regex::escape(text).replace("\\-", "-")))
            }
            _ => PathMatch::Prefix(text.trim_end_matches('/').to_owned()),
        };
        ranked.rank.form = PREFIX_FORM;
        ranked.rank.path_bytes =
            if let PathMatch::Prefix(prefix) = &ranked.matches.path { prefix.len() } else { text.len() };
        ranked
    }

    pub fn treatment(self, path: Option<&'a HTTPIngressPath>) -> PathTreatment<'a> {
        let is_plain = |text: &&str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte));
        // A cookie for `/shop/` would miss `/shop`.
        let own = || path.map(|path| text_of(path).trim_end_matches('/')).filter(is_plain).filter(|it| !it.is_empty());
        let cookie_path = || self.options.cookie_path.as_deref().or_else(own).unwrap_or("/");
        PathTreatment {
            rewrite_target: path.and_then(|path| self.rewrite_target(path)),
            cookie_path: self.options.action.session.is_some().then(cookie_path),
        }
    }

    /// How a path is matched otherwise than its author may think.
    pub fn notice(self, path: &HTTPIngressPath) -> Option<String> {
        let text = text_of(path);
        match (self.may_be_pattern(path), text.contains(PATTERN_MARKS)) {
            (false, true) => Some(format!(
                "the path {text:.80} is matched as plain text unless another Ingress of its host has use-regex or \
                 rewrite-target; for a regular expression, add nginx.ingress.kubernetes.io/use-regex: \"true\""
            )),
            (true, false) if path.path_type == "Exact" => Some(format!(
                "the Exact path {text:.80} matches only itself; with use-regex or rewrite-target, ingress-nginx also matches \
                 longer paths"
            )),
            _ => None,
        }
    }
}

impl PathTreatment<'_> {
    pub fn bytes(self) -> usize {
        self.rewrite_target.map_or(0, |target| 2 * target.len() + 60)
            + self.cookie_path.map_or(0, |path| path.len() + 7)
    }

    pub fn apply(self, action: &mut RouteAction) {
        if let Some(target) = self.rewrite_target.map(str::to_owned) {
            let path = if target.contains('$') { PathRewrite::Pattern } else { PathRewrite::Full };
            let host = action.rewrite.take().and_then(|rewrite| rewrite.host);
            action.rewrite = Some(Rewrite { host, path: Some(path(target.clone())), target: Some(target) });
        }
        if let Some((session, path)) = action.session.as_mut().zip(self.cookie_path) {
            session.attributes.get_or_insert_default().insert_str(0, &format!("; Path={path}"));
        }
    }
}
