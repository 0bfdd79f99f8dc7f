use super::stage::Stage;

fn ban(commands: &str, versions: &[&str]) -> Stage {
    let mut stage = Stage::new(
        "cluster servers=1
         publish openssl
         publish module
         publish tool breaks=dns with=module",
    );
    stage.run(commands);

    let bans = versions.iter().copied().map(str::to_owned).collect();
    stage.judge(|judge, scene| judge.on_bans(scene, &bans));
    stage
}

pub fn good_version_is_banned(violates: bool) -> Stage {
    ban("", &[if violates { "openssl=2" } else { "tool=2" }])
}

pub fn both_halves_of_a_pair_are_banned(violates: bool) -> Stage {
    if violates {
        ban("", &["module=2", "tool=2"])
    } else {
        ban("", &["module=2"])
    }
}

pub fn only_a_sick_host_excuses_a_ban(violates: bool) -> Stage {
    let fault = if violates { "power-off" } else { "break-host" };
    ban(&format!("{fault} s1"), &["openssl=2"])
}
