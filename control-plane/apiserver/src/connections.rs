//! Client connections: TLS, how many there may be, how long each lasts, and what a client may send before it is
//! authenticated.

pub(crate) mod address_limit;
pub(crate) mod client_issuers;
pub(crate) mod cut_off;
pub(crate) mod limited_stream;
pub(crate) mod routes;
pub(crate) mod serve;
pub(crate) mod unauthenticated;
