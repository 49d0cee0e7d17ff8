//! The WireGuard mesh between nodes.
