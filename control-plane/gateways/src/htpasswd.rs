//! Reads htpasswd files. Hashes that would keep a gateway busy for seconds are left out.

use std::collections::BTreeMap;

/// About a second each.
const BCRYPT_COST_MAX: u32 = 14;
const SHA_ROUNDS_MAX: u32 = 1_000_000;

/// The hashes by user, and what is wrong with the first line that is left out. The message has nothing of a hash.
pub fn read(text: &str) -> (BTreeMap<String, String>, Option<String>) {
    let (mut users, mut fault) = (BTreeMap::new(), None);
    for (number, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut fields = line.split(':');
        let (user, hash) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
        if let Err(why) = check(hash) {
            fault.get_or_insert_with(|| format!("line {} {why}", number + 1));
        } else {
            users.entry(user.to_owned()).or_insert_with(|| hash.to_owned());
        }
    }
    (users, fault)
}

fn check(hash: &str) -> Result<(), String> {
    let is_within = |number: &str, max: u32| number.parse::<u32>().is_ok_and(|number| number <= max);
    let is_des = hash.len() == 13 && hash.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte));
    match hash.split('$').collect::<Vec<_>>()[..] {
        _ if !hash.is_ascii() => (),
        ["", "2a" | "2b" | "2y", cost, _] if !is_within(cost, BCRYPT_COST_MAX) => {
            return Err(format!("has a bcrypt cost above {BCRYPT_COST_MAX}"));
        }
        ["", "5" | "6", rounds, _, _] if !is_within(rounds.trim_start_matches("rounds="), SHA_ROUNDS_MAX) => {
            return Err(format!("has more than {SHA_ROUNDS_MAX} rounds"));
        }
        ["", "5" | "6", salt, _] if salt.starts_with("rounds=") => (),
        ["", "2a" | "2b" | "2y" | "apr1" | "1" | "5" | "6", _, _] | ["", "5" | "6", _, _, _] => return Ok(()),
        _ if is_des || hash.starts_with("{SHA}") => return Ok(()),
        _ => (),
    }
    Err("is not USER:HASH with a hash as `htpasswd` writes it".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_line_fails_alone() {
        let (users, fault) = read("a:$apr1$s$h:comment\r\n# c\r\n\r\nb:secret\r\nc:{SHA}x\r\na:{SHA}later");
        assert_eq!(users, [("a", "$apr1$s$h"), ("c", "{SHA}x")].map(|(a, b)| (a.to_owned(), b.to_owned())).into());
        assert_eq!(fault.unwrap(), "line 4 is not USER:HASH with a hash as `htpasswd` writes it");
        for costly in ["a:$2y$15$h", "a:$6$rounds=1000001$s$h", "a:$5$rounds=999999999$h"] {
            assert!(read(costly).0.is_empty(), "{costly}");
        }
    }
}
