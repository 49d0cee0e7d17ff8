//! Searches one server's files, newest event first.

use std::{
    collections::{BTreeMap, HashSet},
    fs, io,
};

use copepod_api::{
    CollectMap, Timestamp,
    audit::{ANY_RESOURCE, AuditAnswer, AuditEvent, AuditObjectRef, AuditQuery, had_no_effect},
    releases::content::NAME_PREFIX,
};

use crate::{
    AuditLog,
    files::{self, Removal},
};

/// An answer ends after so many bytes of events, whatever its limit.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Gaps do not count towards the limit of a query, so that they cannot crowd out the events that were asked for.
const GAPS_MAX: usize = 100;

/// An empty field of a query selects everything.
fn selects(wanted: &str, found: &str) -> bool {
    wanted.is_empty() || wanted == found
}

fn matches(query: &AuditQuery, event: &AuditEvent) -> bool {
    let impersonated = event.impersonated_user.as_ref().map(|user| &*user.username);
    (selects(&query.user, &event.user.username) || impersonated == Some(&*query.user))
        && (query.verbs.is_empty() || query.verbs.contains(&event.verb))
        && (!query.refused || event.is_refusal())
        && concerns(event, &query.object)
}

fn concerns(event: &AuditEvent, wanted: &AuditObjectRef) -> bool {
    if [&wanted.resource, &wanted.namespace, &wanted.subresource].iter().all(|it| it.is_empty()) {
        return true;
    }
    let may_have_acted = !event.code().is_some_and(had_no_effect);
    // A request for a collection reaches each object in it, and a creation whose name is unknown may be of any.
    let reaches_all = event.verb != "create" || may_have_acted && event.code().is_some();
    let is_wanted = |found: &AuditObjectRef| {
        let is_collection = reaches_all && found.name.is_empty();
        let is_everywhere = is_collection && found.namespace.is_empty() && !wanted.resource.is_empty();
        let is_of_kind = found.api_group == wanted.api_group && found.resource == wanted.resource;
        (wanted.resource.is_empty() || found.resource == ANY_RESOURCE || is_of_kind)
            && selects(&wanted.subresource, &found.subresource)
            && (selects(&wanted.namespace, &found.namespace) || is_everywhere)
            && (selects(&wanted.name, &found.name) || is_collection)
    };
    let implied = match &event.object_ref {
        None if event.path() == "/copepod/v1/backup" => Some(AuditObjectRef::everything_in("")),
        Some(object) if event.verb == "delete" && object.resource == "namespaces" && object.api_group.is_empty() => {
            may_have_acted.then(|| AuditObjectRef::everything_in(&object.name))
        }
        // The record of a release may contain any Secret of its namespace.
        Some(object) if is_release_record(object) && event.verb != "create" => {
            may_have_acted.then(|| AuditObjectRef { name: String::new(), ..object.clone() })
        }
        _ => None,
    };
    event.object_ref.iter().chain(&implied).any(is_wanted) || event.objects().any(|object| is_wanted(&object))
}

fn is_release_record(object: &AuditObjectRef) -> bool {
    object.api_group.is_empty() && object.resource == "secrets" && object.name.starts_with(NAME_PREFIX)
}

/// By user, up to when events were removed that the query might have found.
fn removed_for(query: &AuditQuery, removals: Vec<Removal>) -> BTreeMap<String, String> {
    let is_asked = |removal: &Removal| {
        removal.until >= query.since && selects(&query.user, &removal.user) && (removal.had_no_effect || !query.refused)
    };
    // Of two entries of a user, the later one stays.
    removals.into_iter().rev().filter(is_asked).map(|removal| (removal.user, removal.until)).collect_map()
}

impl AuditLog {
    /// Blocks.
    pub fn search(&self, query: &AuditQuery) -> io::Result<AuditAnswer> {
        self.flush(Timestamp::now(), true);
        let mut answer = self.search_files(query)?;
        answer.problem = self.problem().map(|problem| problem.message);
        answer.removed = removed_for(query, files::removals(&self.directory)?);
        Ok(answer)
    }

    fn search_files(&self, query: &AuditQuery) -> io::Result<AuditAnswer> {
        let mut answer = AuditAnswer::default();
        let mut seen = HashSet::new();
        let mut n_bytes = 0;
        let mut n_gaps = 0;
        let numbers = files::numbers(&self.directory)?;
        for number in numbers.iter().rev() {
            let text = match fs::read(files::path(&self.directory, *number)) {
                // It has joined an earlier one, or is empty.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                text => text?,
            };
            let lines = text.rsplit(|byte| *byte == b'\n');
            // Only a crash tears a line, and a gap event says so.
            for (event, line) in lines.filter_map(|it| Some((serde_json::from_slice::<AuditEvent>(it).ok()?, it))) {
                let is_late = !query.until.is_empty() && event.request_received_timestamp > query.until;
                answer.begins = Some(event.stage_timestamp.clone());
                if event.stage_timestamp < query.since {
                    return Ok(AuditAnswer { begins: None, ..answer });
                }
                if event.is_gap() {
                    // A gap event follows the loss. So of those after `until`, the first may concern the query.
                    if is_late && answer.events.pop_if(|later| later.is_gap()).is_some() {
                        n_gaps -= 1;
                    }
                    if n_gaps < GAPS_MAX {
                        n_gaps += 1;
                        answer.events.push(event);
                    }
                } else if !is_late && matches(query, &event) && seen.insert(event.audit_id.clone()) {
                    if seen.len() > query.limit || n_bytes > ANSWER_BYTES_MAX {
                        return Ok(AuditAnswer { has_more: true, begins: None, ..answer });
                    }
                    n_bytes += line.len();
                    answer.events.push(event);
                }
            }
        }
        answer.begins.take_if(|_| numbers.first() == Some(&1));
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(namespace: &str, name: &str) -> AuditObjectRef {
        AuditObjectRef {
            resource: "secrets".into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Default::default()
        }
    }

    #[test]
    fn reading_a_release_record_concerns_the_secrets_of_its_namespace() {
        let record = "copepod.release.part.bank-1.7.0";
        for (namespace, name, expected) in [("bank", record, true), ("shop", record, false), ("bank", "tls", false)] {
            let event =
                AuditEvent { verb: "get".into(), object_ref: Some(secret(namespace, name)), ..Default::default() };
            assert_eq!(concerns(&event, &secret("bank", "db")), expected, "{namespace}/{name}");
        }
    }
}
