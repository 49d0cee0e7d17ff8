//! Random UUIDs (RFC 9562, version 4).

/// Formats random bits as a UUID. The version and the variant replace six of them.
pub fn uuid_v4(random: u128) -> String {
    let bits = (random & !(0xf << 76) & !(0b11 << 62)) | (4 << 76) | (0b10 << 62);
    let digits = format!("{bits:032x}");
    [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_and_the_variant_are_set() {
        // The example of RFC 9562, appendix A.3.
        assert_eq!(uuid_v4(0x919108f7_52d1_3320_5bac_f847db4148a8), "919108f7-52d1-4320-9bac-f847db4148a8");
        assert_eq!(uuid_v4(0), "00000000-0000-4000-8000-000000000000");
    }
}
