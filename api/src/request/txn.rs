//! Transactions: changes that succeed or fail together.

use std::sync::Arc;

use crate::{EncodedObject, Key, Resource, Revision};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Txn {
    pub ops: Vec<Op>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Creates or replaces an object.
    Put {
        key: Key,
        body: EncodedObject,
        expect: Precondition,
    },
    Delete {
        key: Key,
        expect: Precondition,
    },
    /// Changes nothing, but fails the transaction if the precondition does not hold.
    Check {
        key: Key,
        expect: Precondition,
    },
}

/// What must hold of an object for the transaction to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precondition {
    Any,
    Absent,
    Present,
    At(Revision),
}

impl Op {
    pub fn key(&self) -> &Key {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } | Op::Check { key, .. } => key,
        }
    }

    pub fn expect(&self) -> Precondition {
        match self {
            Op::Put { expect, .. } | Op::Delete { expect, .. } | Op::Check { expect, .. } => *expect,
        }
    }
}

/// Who made a transaction, for the history. It travels as the last operation, a check that always holds, which servers
/// of every version can read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnOrigin {
    pub author: TxnAuthor,
    pub user: Arc<str>,
    /// With what: `kubectl-edit`, `apply shop/k8s`.
    pub by: Arc<str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnAuthor {
    Client,
    /// The control plane or a node.
    System,
    /// Whoever only reports how things are.
    Reporter,
}

/// No kind can be defined in this group, as it is no domain name.
const ORIGIN_GROUP: &str = "@";
const AUTHORS: [(TxnAuthor, &str); 3] =
    [(TxnAuthor::Client, "client"), (TxnAuthor::System, "system"), (TxnAuthor::Reporter, "reporter")];

impl Txn {
    pub fn add_origin(&mut self, origin: TxnOrigin) {
        let author = AUTHORS.iter().find(|(author, _)| *author == origin.author).map_or("", |(_, name)| name);
        let key = Key::new(Resource::known(ORIGIN_GROUP, author), origin.user, origin.by);
        self.ops.push(Op::Check { key, expect: Precondition::Any });
    }

    /// `None` for transactions of servers that keep no history.
    pub fn origin(&self) -> Option<TxnOrigin> {
        let key = self.ops.last().map(Op::key).filter(|key| key.resource.group == ORIGIN_GROUP)?;
        let (author, _) = AUTHORS.iter().find(|(_, name)| *name == key.resource.plural)?;
        Some(TxnOrigin { author: *author, user: key.name.namespace.clone(), by: key.name.name.clone() })
    }
}
