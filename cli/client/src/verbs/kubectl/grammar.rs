//! Reads a command line as kubectl 1.37 does, far enough to know its command, flags and operands.
//!
//! The tables list flags as `NAME` or `LETTER/NAME`. A final `=` marks a flag whose value may be the next word.

use std::ops::Range;

/// The flags of all commands. `--profile` is left out, because it selects Compose services in Copepod.
const GLOBAL: &str = "as= as-group= as-uid= as-user-extra= cache-dir= certificate-authority= client-certificate= \
    client-key= cluster= context= disable-compression h/help insecure-skip-tls-verify kubeconfig= kuberc= \
    log-flush-frequency= match-server-version n/namespace= password= proxy-url= request-timeout= s/server= \
    tls-server-name= token= user= username= v/v= vmodule= warnings-as-errors";

const FILES: &str = "f/filename= k/kustomize= R/recursive";
const PRINT: &str = "allow-missing-template-keys o/output= show-managed-fields template=";
const WRITE: &str = "dry-run field-manager= record save-config validate";
const SELECT: &str = "A/all-namespaces chunk-size= field-selector= l/selector=";
const STREAMS: &str = "c/container= detach-keys= pod-running-timeout= q/quiet i/stdin t/tty";
const DELETION: &str = "cascade force grace-period= timeout= wait";

/// `--force` and `--wait` are left out, because they mean something else in kubectl: its `--force` deletes objects.
const APPLY: &str = "cascade force-conflicts grace-period= openapi-patch overwrite prune prune-allowlist= server-side \
    subresource= timeout=";
const DIFF: &str = "concurrency= field-manager= force-conflicts prune prune-allowlist= l/selector= server-side \
    show-managed-fields show-secrets";
const GET: &str = "ignore-not-found L/label-columns= no-headers output-watch-events raw= server-print show-kind \
    show-labels sort-by= subresource= w/watch watch-only";
const LOGS: &str = "all-containers all-pods c/container= f/follow ignore-errors insecure-skip-tls-verify-backend \
    limit-bytes= max-log-requests= pod-running-timeout= prefix p/previous l/selector= since= since-time= tail= timestamps";
const DATA: &str = "append-hash from-env-file= from-file= from-literal=";
const SECRET: &str = "cert= docker-email= docker-password= docker-server= docker-username= key= type=";
const RUN: &str = "annotations= detach-keys= env= image= image-pull-policy= l/labels= override-type= overrides= \
    pod-running-timeout= port= restart=";
const SCALE: &str = "all current-replicas= replicas= resource-version= l/selector= timeout=";
const TOP: &str = "containers no-headers show-capacity show-swap sort-by= sum use-protocol-buffers";

/// The commands that only kubectl has, as verbs and their subcommands. kubectl checks their flags.
const EXCLUSIVE: &[(&str, &str)] = &[
    ("alpha api-resources api-versions auth autoscale certificate cluster-info debug explain expose", ""),
    ("kuberc kustomize options plugin proxy replace set wait", ""),
    ("apply", "edit-last-applied set-last-applied view-last-applied"),
    ("config", "delete-cluster delete-context delete-user get-clusters get-users rename-context"),
    ("config", "set set-cluster set-credentials unset view"),
    ("create", "clusterrole clusterrolebinding cronjob cj deployment deploy ingress ing job role service svc"),
    ("create", "poddisruptionbudget pdb priorityclass pc quota resourcequota"),
];

/// The commands that both have, with kubectl's flags. `drain` is left out, because kubectl's causes downtime.
const SHARED: &[(&str, &str, &[&str])] = &[
    ("annotate label", "", &[FILES, PRINT, WRITE, SELECT, "all list local overwrite resource-version="]),
    ("apply", "", &[FILES, PRINT, WRITE, APPLY, "all l/selector="]),
    ("attach exec", "", &[STREAMS, "f/filename="]),
    ("config", "current-context get-contexts set-context use-context use", &["current no-headers o/output="]),
    ("cordon uncordon", "", &["dry-run l/selector="]),
    ("cp", "", &["c/container= no-preserve retries="]),
    ("create", "configmap cm", &[PRINT, WRITE, DATA]),
    ("create", "namespace ns serviceaccount sa", &[PRINT, WRITE]),
    ("create", "rolebinding", &[PRINT, WRITE, "clusterrole= group= role= serviceaccount="]),
    ("create", "secret", &[PRINT, WRITE, DATA, SECRET]),
    ("create", "token", &[PRINT, "audience= bound-object-kind= bound-object-name= bound-object-uid= duration="]),
    ("create", "", &[FILES, PRINT, WRITE, "edit raw= l/selector= windows-line-endings"]),
    ("delete", "", &[FILES, SELECT, DELETION, "all dry-run ignore-not-found i/interactive now o/output= raw="]),
    ("describe", "", &[FILES, SELECT, "show-events"]),
    ("diff", "", &[FILES, DIFF]),
    ("edit", "", &[FILES, PRINT, WRITE, "output-patch subresource= windows-line-endings"]),
    ("events", "", &[PRINT, "A/all-namespaces chunk-size= for= no-headers types= w/watch"]),
    ("get", "", &[FILES, PRINT, SELECT, GET]),
    ("logs", "", &[LOGS]),
    ("patch", "", &[FILES, PRINT, WRITE, "local p/patch= patch-file= subresource= type="]),
    ("port-forward", "", &["address= pod-running-timeout="]),
    ("rollout", "history pause restart resume", &[FILES, PRINT, "field-manager= revision= l/selector="]),
    ("rollout", "status", &[FILES, "revision= l/selector= timeout= w/watch"]),
    ("rollout", "undo", &[FILES, PRINT, "dry-run l/selector= to-revision="]),
    ("scale", "", &[FILES, PRINT, WRITE, SCALE]),
    ("taint", "", &[PRINT, WRITE, "all overwrite l/selector="]),
    ("top", "node nodes no pod pods po", &[SELECT, TOP]),
    ("version", "", &["client o/output="]),
];

/// A command line that kubectl knows.
pub struct KubectlLine {
    /// The arguments, without the name of the binary.
    pub(super) words: Vec<String>,
    pub(super) verb: String,
    /// The words after the verb and before `--` that belong to no flag. A subcommand is the first.
    pub(super) operands: Vec<String>,
    /// Whether Copepod has this command too.
    pub(super) is_shared: bool,
    pub(super) is_plugin: bool,
    flags: Vec<TypedFlag>,
    has_unknown_flag: bool,
}

struct TypedFlag {
    name: &'static str,
    value: String,
    /// The indexes of its words. The range is empty if it follows other letters in its word, as in `-it`.
    span: Range<usize>,
}

struct FlagDefinition {
    letter: Option<char>,
    name: &'static str,
    takes_value: bool,
}

impl KubectlLine {
    /// Returns `None` if kubectl does not have the command, or one of the flags of a shared command.
    pub(super) fn parse(words: &[String]) -> Option<KubectlLine> {
        let path = command_path(words);
        let verb = *path.first()?;
        let subcommand = path.get(1).copied().unwrap_or_default();
        let is_meant = |verbs: &str, subcommands: &str| {
            is_listed(verbs, verb) && (subcommands.is_empty() || is_listed(subcommands, subcommand))
        };

        if verb == "run" {
            // The two commands share only their name, and kubectl's needs an image. In `run web convert --image a.png`,
            // that flag belongs to the service's command.
            let tables = [PRINT, WRITE, DELETION, RUN];
            let line = KubectlLine::scan(words, verb, &tables);
            let image = line.flags.iter().find(|flag| flag.name == "image")?;
            let before_image = KubectlLine::scan(&words[..image.span.start], verb, &tables);
            return (before_image.operands.len() <= 1).then_some(line);
        }
        if EXCLUSIVE.iter().any(|(verbs, subcommands)| is_meant(verbs, subcommands)) {
            return Some(KubectlLine::scan(words, verb, &[FILES, WRITE, "local"]));
        }

        let (_, subcommands, flags) = SHARED.iter().find(|(verbs, subcommands, _)| is_meant(verbs, subcommands))?;
        let line = KubectlLine::scan(words, verb, flags);
        let takes_only_files = subcommands.is_empty() && is_listed("apply create diff", verb);
        if line.has_unknown_flag || (takes_only_files && !line.operands.is_empty()) {
            return None;
        }
        Some(KubectlLine { is_shared: true, ..line })
    }

    /// Reads the line of a plugin, of which only the global flags are known.
    pub(super) fn of_plugin(words: &[String], verb: &str) -> KubectlLine {
        KubectlLine { is_plugin: true, ..KubectlLine::scan(words, verb, &[]) }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.value(name).is_some()
    }

    /// Returns the last value of a flag, which is empty for a switch.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.values(name).pop()
    }

    pub(super) fn values(&self, name: &str) -> Vec<&str> {
        self.flags.iter().filter(|flag| flag.name == name).map(|flag| flag.value.as_str()).collect()
    }

    /// Returns the arguments without these flags.
    pub(super) fn without(&self, names: &[&str]) -> Vec<String> {
        let mut words = self.words.clone();
        for flag in self.flags.iter().rev().filter(|flag| names.contains(&flag.name)) {
            words.drain(flag.span.clone());
        }
        words
    }

    fn scan(words: &[String], verb: &str, tables: &[&'static str]) -> KubectlLine {
        let known = definitions(tables);
        let mut line = KubectlLine {
            words: words.to_vec(),
            verb: verb.to_owned(),
            operands: Vec::new(),
            is_shared: false,
            is_plugin: false,
            flags: Vec::new(),
            has_unknown_flag: false,
        };

        let mut index = 0;
        while let Some(word) = words.get(index).filter(|word| *word != "--") {
            let next = if let Some(text) = word.strip_prefix("--") {
                line.scan_long(text, index, &known)
            } else if let Some(letters) = word.strip_prefix('-') {
                line.scan_letters(letters, index, &known)
            } else {
                line.operands.push(word.clone());
                Some(index + 1)
            };
            line.has_unknown_flag |= next.is_none();
            index = next.unwrap_or(index + 1);
        }

        if let Some(position) = line.operands.iter().position(|operand| operand == verb) {
            line.operands.remove(position);
        }
        line
    }

    /// Records the flag at `index`. Returns the index after it, or `None` if it is unknown or its value is missing.
    fn scan_long(&mut self, text: &str, index: usize, known: &[FlagDefinition]) -> Option<usize> {
        let (name, attached) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let flag = known.iter().find(|flag| flag.name == name)?;

        let (value, end) = self.value_at(flag, attached, index)?;
        self.flags.push(TypedFlag { name: flag.name, value, span: index..end });
        Some(end)
    }

    /// Like `scan_long`, for a word such as `-it` or `-oyaml`.
    fn scan_letters(&mut self, letters: &str, index: usize, known: &[FlagDefinition]) -> Option<usize> {
        for (offset, letter) in letters.char_indices() {
            let flag = known.iter().find(|flag| flag.letter == Some(letter))?;
            let rest = &letters[offset + letter.len_utf8()..];
            let attached = rest.strip_prefix('=').or((flag.takes_value && !rest.is_empty()).then_some(rest));

            let (value, end) = self.value_at(flag, attached, index)?;
            let start = if offset == 0 { index } else { end };
            self.flags.push(TypedFlag { name: flag.name, value, span: start..end });
            if flag.takes_value || attached.is_some() {
                return Some(end);
            }
        }
        Some(index + 1)
    }

    /// Returns the value of the flag at `index`, and the index after that value.
    fn value_at(&self, flag: &FlagDefinition, attached: Option<&str>, index: usize) -> Option<(String, usize)> {
        if flag.takes_value && attached.is_none() {
            return Some((self.words.get(index + 1)?.clone(), index + 2));
        }
        Some((attached.unwrap_or_default().to_owned(), index + 1))
    }
}

/// Whether a list that is separated by spaces has this word.
pub(super) fn is_listed(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

fn definitions(tables: &[&'static str]) -> Vec<FlagDefinition> {
    let mut flags = Vec::new();
    for entry in tables.iter().copied().chain([GLOBAL]).flat_map(str::split_whitespace) {
        let (letter, name) = entry.split_once('/').unwrap_or(("", entry));
        let takes_value = name.ends_with('=');
        flags.push(FlagDefinition { letter: letter.chars().next(), name: name.trim_end_matches('='), takes_value });
    }
    flags
}

/// Returns the words that may be the verb and its subcommand. Any flag may precede them, as in `-f pod.yaml create`.
/// Until it knows the command, kubectl assumes that all flags except its global switches take a value.
fn command_path(words: &[String]) -> Vec<&str> {
    let mut path = Vec::new();
    let mut words = words.iter().take_while(|word| *word != "--");

    while let Some(word) = words.next() {
        let takes_value = match word.strip_prefix("--") {
            Some(name) => !name.contains('=') && !is_listed(GLOBAL, name),
            None => word.len() == 2,
        };
        if !word.starts_with('-') {
            path.push(word.as_str());
        } else if takes_value {
            words.next();
        }
    }
    path
}
