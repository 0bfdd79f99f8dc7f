//! Classifies an existing keepalived configuration before smartup replaces the file.

use std::net::IpAddr;

use config::{AdvertInterval, AuthPass, RouterId, VrrpSettings, VrrpVersion};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExistingConfig {
    /// The existing keepalived configuration is empty, or contains only comments.
    Empty,
    /// The existing keepalived configuration is the sample that keepalived and the distributions
    /// ship.
    Sample,
    /// The existing keepalived configuration was written manually for this cluster, and has a
    /// single VRRP instance with the same VIP. Contains the name of the instance.
    SameVip(String),
    /// The existing keepalived configuration belongs to another service. Contains the keyword and
    /// name of each block.
    Foreign(Vec<String>),
}

/// The virtual IP addresses in keepalived's sample configuration
/// (`doc/samples/keepalived.conf.sample` in the keepalived source).
const SAMPLE_VIPS: [&str; 3] = ["192.168.200.16", "192.168.200.17", "192.168.200.18"];
const SAMPLE_SERVERS: [&str; 3] = ["192.168.200.100", "10.10.10.2", "10.10.10.3"];

/// The keywords that configure a service in `keepalived.conf`, each with the number of following
/// words that form the name of the block.
const BLOCK_KEYWORDS: [(&str, usize); 7] = [
    ("vrrp_instance", 1),
    ("vrrp_sync_group", 1),
    ("virtual_server", 2),
    ("virtual_server_group", 1),
    ("static_ipaddress", 0),
    ("static_routes", 0),
    ("include", 1),
];

pub(crate) fn examine_config(text: &str, vip: IpAddr) -> ExistingConfig {
    let words = split_words(text);
    if words.is_empty() {
        return ExistingConfig::Empty;
    }

    let mut found = Vec::new();
    for (n, word) in words.iter().enumerate() {
        if let Some((keyword, count)) = BLOCK_KEYWORDS.iter().find(|(k, _)| k == word) {
            let name: Vec<&str> = words[n + 1..]
                .iter()
                .take(*count)
                .copied()
                .take_while(|w| *w != "{")
                .collect();
            found.push((*keyword, name));
        }
    }

    let vips = virtual_addresses(&words);
    let sample_servers = found
        .iter()
        .filter(|(k, _)| *k == "virtual_server")
        .all(|(_, name)| name.first().is_some_and(|a| SAMPLE_SERVERS.contains(a)));
    if !vips.is_empty()
        && vips.iter().all(|v| SAMPLE_VIPS.contains(v))
        && sample_servers
        && found
            .iter()
            .all(|(k, _)| matches!(*k, "vrrp_instance" | "virtual_server"))
    {
        return ExistingConfig::Sample;
    }

    if let [("vrrp_instance", name)] = found.as_slice()
        && vips.len() == 1
        && vips.iter().all(|word| parse_address(word) == Some(vip))
    {
        return ExistingConfig::SameVip(name.join(" "));
    }

    if found.is_empty() {
        found = vec![("global_defs", Vec::new())];
    }
    ExistingConfig::Foreign(
        found
            .into_iter()
            .map(|(k, name)| format!("{k} {}", name.join(" ")).trim_end().to_owned())
            .collect(),
    )
}

/// Parses the IP address in a word such as `10.0.0.10/24`.
fn parse_address(word: &str) -> Option<IpAddr> {
    word.split('/').next()?.parse().ok()
}

/// Parses the VRRP settings of a manually written configuration. Returns `None` if smartup cannot
/// represent the settings, for example version 2 without a password, or a value out of range.
///
/// Missing values take the defaults from keepalived.conf(5): version 2, and one advertisement per
/// second. The router ID has no default. keepalived uses only the first 8 characters of a password.
pub(crate) fn parse_vrrp_settings(text: &str) -> Option<VrrpSettings> {
    let words = split_words(text);
    let router_id = RouterId::try_from(
        word_after(&words, "virtual_router_id")?
            .parse::<u8>()
            .ok()?,
    )
    .ok()?;
    let advert_interval = AdvertInterval::try_from(parse_centiseconds(
        word_after(&words, "advert_int").unwrap_or("1"),
    )?)
    .ok()?;

    let version = match word_after(&words, "version")
        .or_else(|| word_after(&words, "vrrp_version"))
        .unwrap_or("2")
    {
        "3" => VrrpVersion::V3,
        "2" if word_after(&words, "auth_type") == Some("PASS") => {
            let pass: String = word_after(&words, "auth_pass")?.chars().take(8).collect();
            VrrpVersion::V2(AuthPass::parse(&pass).ok()?)
        }
        _ => return None,
    };

    let peers = words
        .iter()
        .position(|w| *w == "unicast_peer")
        .map_or(&[][..], |n| &words[n + 1..]);
    let unicast = peers
        .iter()
        .skip_while(|w| **w == "{")
        .take_while(|w| **w != "}")
        .filter_map(|w| w.parse().ok())
        .collect();

    Some(VrrpSettings {
        version,
        router_id,
        advert_interval,
        unicast,
    })
}

fn word_after<'t>(words: &[&'t str], key: &str) -> Option<&'t str> {
    words
        .iter()
        .position(|w| *w == key)
        .and_then(|n| words.get(n + 1))
        .copied()
}

/// Converts a number of seconds, such as `1`, `0.1` or `0.25`, to centiseconds.
fn parse_centiseconds(text: &str) -> Option<u16> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = format!("{fraction:0<2}");
    let whole: u16 = whole.parse().ok()?;
    whole
        .checked_mul(100)?
        .checked_add(fraction.get(..2)?.parse().ok()?)
}

/// Splits a keepalived configuration into words, and drops the comments. Each brace is a separate
/// word.
fn split_words(text: &str) -> Vec<&str> {
    text.lines()
        .map(|line| line.split(['#', '!']).next().unwrap_or_default())
        .flat_map(str::split_whitespace)
        .flat_map(|word| word.split_inclusive(['{', '}']))
        .flat_map(|word| match word.strip_suffix(['{', '}']) {
            Some(head) => vec![head, &word[head.len()..]],
            None => vec![word],
        })
        .filter(|word| !word.is_empty())
        .map(|word| word.trim_matches('"'))
        .collect()
}

fn virtual_addresses<'a>(words: &[&'a str]) -> Vec<&'a str> {
    let mut found = Vec::new();
    let mut inside = false;
    for (n, word) in words.iter().enumerate() {
        match *word {
            "{" => inside = n > 0 && words[n - 1].starts_with("virtual_ipaddress"),
            "}" => inside = false,
            w if inside
                && w.split('/')
                    .next()
                    .is_some_and(|a| a.parse::<IpAddr>().is_ok())
                && !words[..n].ends_with(&["brd"]) =>
            {
                found.push(w);
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::settings;
    use crate::version::KeepalivedRelease;

    fn vip() -> IpAddr {
        "10.0.0.10".parse().unwrap()
    }

    #[test]
    fn parses_the_vrrp_settings_of_a_manual_config() {
        let manual = "vrrp_instance VI_1 {\n state MASTER\n virtual_router_id 51\n authentication {\n auth_type PASS\n \
            auth_pass mypassword\n }\n unicast_peer {\n 10.0.0.12\n 10.0.0.13\n }\n virtual_ipaddress {\n 10.0.0.10\n }\n}\n";
        let vrrp = parse_vrrp_settings(manual).unwrap();
        assert_eq!(
            (
                vrrp.router_id.get(),
                vrrp.advert_interval,
                vrrp.unicast.len()
            ),
            (51, AdvertInterval::SECOND, 2)
        );
        assert!(matches!(&vrrp.version, VrrpVersion::V2(p) if p.expose() == "mypasswo"));
        assert!(parse_vrrp_settings(&manual.replace("auth_type PASS", "")).is_none());
        let version_3 = parse_vrrp_settings(&format!(
            "global_defs {{\n vrrp_version 3\n}}\n{manual}\nadvert_int 0.25\n"
        ))
        .unwrap();
        assert_eq!(
            (
                version_3.version.number(),
                version_3.advert_interval.centiseconds()
            ),
            (3, 25)
        );
        // The configuration that smartup renders must parse back to the same settings.
        for ours in [
            settings(false, None, &[]),
            settings(false, Some("mypasswd"), &["10.0.0.11", "10.0.0.12"]),
        ] {
            let parsed =
                parse_vrrp_settings(&ours.render_config(KeepalivedRelease::NEWEST).unwrap())
                    .unwrap();
            assert!(parsed.agrees_with(&ours.vrrp), "{parsed:?}");
        }
    }

    #[test]
    fn a_config_with_only_comments_is_empty() {
        assert_eq!(
            examine_config("! Configuration File for keepalived\n\n# nothing\n", vip()),
            ExistingConfig::Empty
        );
    }

    #[test]
    fn recognizes_the_sample_config() {
        let text = "! Configuration File for keepalived\nglobal_defs {\n notification_email {\n acassen@firewall.loc\n }\n}\n\
            vrrp_instance VI_1 {\n state MASTER\n interface eth0\n virtual_ipaddress {\n 192.168.200.16\n 192.168.200.17\n }\n}\n\
            virtual_server 192.168.200.100 443 {\n real_server 192.168.201.100 443 {\n }\n}\nvirtual_server 10.10.10.2 1358 {\n}\n";
        assert_eq!(examine_config(text, vip()), ExistingConfig::Sample);
        let edited = text.replace("192.168.200.17", "10.1.2.3");
        assert_eq!(
            examine_config(&edited, vip()),
            ExistingConfig::Foreign(vec![
                "vrrp_instance VI_1".into(),
                "virtual_server 192.168.200.100 443".into(),
                "virtual_server 10.10.10.2 1358".into()
            ])
        );
    }

    #[test]
    fn recognizes_a_config_from_the_virtuozzo_manual() {
        let text = "global_defs {\n router_id LVS_DEVEL\n}\nvrrp_script check_apiserver {\n script \"/etc/keepalived/check_apiserver.sh\"\n}\n\
            vrrp_instance VI_1 {\n state MASTER\n virtual_router_id 51\n authentication {\n auth_pass mypasswd\n }\n\
            virtual_ipaddress {\n 10.0.0.10\n }\n track_script {\n check_apiserver\n }\n}\n";
        assert_eq!(
            examine_config(text, vip()),
            ExistingConfig::SameVip("VI_1".into())
        );
        assert_eq!(
            examine_config(text, "10.0.0.9".parse().unwrap()),
            ExistingConfig::Foreign(vec!["vrrp_instance VI_1".into()])
        );
        assert_eq!(
            examine_config(
                &format!("{text}virtual_server 10.0.0.10 80 {{\n}}\n"),
                vip()
            ),
            ExistingConfig::Foreign(vec![
                "vrrp_instance VI_1".into(),
                "virtual_server 10.0.0.10 80".into()
            ])
        );
    }

    #[test]
    fn a_generated_config_for_another_vip_is_foreign() {
        let ours = settings(false, None, &["10.0.0.12"])
            .render_config(KeepalivedRelease::NEWEST)
            .unwrap();
        assert_eq!(
            examine_config(&ours, vip()),
            ExistingConfig::SameVip("k3s_api".into())
        );
        assert_eq!(
            examine_config(&ours, "10.0.0.9".parse().unwrap()),
            ExistingConfig::Foreign(vec!["vrrp_instance k3s_api".into()])
        );
    }

    #[test]
    fn includes_and_unrelated_blocks_are_foreign() {
        assert_eq!(
            examine_config("include /etc/keepalived/conf.d/*.conf", vip()),
            ExistingConfig::Foreign(vec!["include /etc/keepalived/conf.d/*.conf".into()])
        );
        assert_eq!(
            examine_config("global_defs{router_id x}", vip()),
            ExistingConfig::Foreign(vec!["global_defs".into()])
        );
        assert_eq!(
            examine_config(
                "vrrp_instance a{virtual_ipaddress{10.0.0.7/24 brd 10.0.0.255}}",
                vip()
            ),
            ExistingConfig::Foreign(vec!["vrrp_instance a".into()])
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(text: String) {
            let _ = examine_config(&text, vip());
        }
    }
}
