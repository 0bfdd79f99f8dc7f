//! Shows that the stored state stops growing.

mod edge_cases {
    use integration_simulation::updates::{Invariant, Script};

    /// Four weeks with two kernels, three other fixes, a ban and a power cut.
    const MONTH: &str = "
        publish security kernel
        publish security openssl
        run 7d
        publish security resolver breaks=dns
        run 7d
        publish security resolver
        publish security kernel
        run 7d
        publish security openssl
        drop-old-builds
        power-off a1
        power-on a1
        run 7d
        unban
        run 2m
        measure-state";
    /// The months after which every list has reached its limit.
    const WARM_UP_MONTHS: usize = 4;
    const MONTHS: usize = 6;
    /// No run reaches the limits of the package cache and of the history, so unit tests check those limits.
    const LIMITED: [&str; 2] = ["/var/cache/apt/archives", "/var/log/smartup/updates"];

    /// A ban lasts until a person lifts the ban, so the script lifts each obsolete ban.
    #[test]
    fn no_state_grows_without_a_limit() {
        let script = format!(
            "cluster servers=1 agents=1\napp web replicas=2 pdb=1{}",
            MONTH.repeat(MONTHS)
        );
        let outcome = script.parse::<Script>().unwrap().run();
        assert_eq!(
            Vec::from_iter(crate::violated(&outcome)),
            [] as [Invariant; 0],
            "{}",
            outcome.timeline
        );
        assert_eq!(
            (outcome.harmful_builds, outcome.footprints.len()),
            (MONTHS, MONTHS)
        );

        let (first, last) = (
            &outcome.footprints[WARM_UP_MONTHS - 1],
            &outcome.footprints[MONTHS - 1],
        );
        let growing: Vec<_> = last
            .keys()
            .filter(|name| last.get(*name) > first.get(*name))
            .collect();
        assert_eq!(growing, LIMITED, "{first:#?} {last:#?}");
    }
}
