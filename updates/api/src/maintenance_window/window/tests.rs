use jiff::tz::TimeZoneDatabase;
use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;

use super::*;

fn window(schedule: &str, duration: &str, zone: &str) -> MaintenanceWindow {
    MaintenanceWindow {
        schedule: schedule.parse().unwrap(),
        duration: duration.parse().unwrap(),
        time_zone: Some(zone.parse().unwrap()),
    }
}

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

/// Returns the start and end of the next three openings of a window in UTC, one opening per line.
fn next_three(w: &MaintenanceWindow, after: &str) -> String {
    w.openings(at(after), 3)
        .iter()
        .map(|o| format!("{} {}", o.from, o.until))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn handles_times_that_daylight_saving_skips_or_repeats() {
    // 02:30 does not exist on 29 March 2026 in Berlin. The window opens at 03:00, which is 01:00
    // UTC.
    insta::assert_snapshot!(next_three(&window("30 2 * * *", "1h30m", "Europe/Berlin"), "2026-03-28T00:00:00Z"), @r"
    2026-03-28T01:30:00Z 2026-03-28T03:00:00Z
    2026-03-29T01:00:00Z 2026-03-29T02:30:00Z
    2026-03-30T00:30:00Z 2026-03-30T02:00:00Z
    ");
    // 02:30 occurs twice on 25 October 2026. The window opens at the first occurrence, so the
    // second occurrence is an hour into the window.
    let autumn = window("30 2 * * *", "1h30m", "Europe/Berlin");
    insta::assert_snapshot!(next_three(&autumn, "2026-10-24T00:00:00Z"), @r"
    2026-10-24T00:30:00Z 2026-10-24T02:00:00Z
    2026-10-25T00:30:00Z 2026-10-25T02:00:00Z
    2026-10-26T01:30:00Z 2026-10-26T03:00:00Z
    ");
    assert_eq!(
        autumn.open_at(at("2026-10-25T01:30:00Z")),
        Some(at("2026-10-25T02:00:00Z"))
    );
    assert_eq!(autumn.open_at(at("2026-10-25T02:00:00Z")), None);
}

#[test]
fn overnight_window_spans_a_clock_change() {
    // The window opens on Saturday at 22:00. When daylight saving time starts, the eight hours end
    // at 07:00 local time.
    let night = window("0 22 * * 6", "8h", "Europe/Berlin");
    insta::assert_snapshot!(next_three(&night, "2026-03-20T00:00:00Z"), @r"
    2026-03-21T21:00:00Z 2026-03-22T05:00:00Z
    2026-03-28T21:00:00Z 2026-03-29T05:00:00Z
    2026-04-04T20:00:00Z 2026-04-05T04:00:00Z
    ");
    assert_eq!(
        night.open_at(at("2026-03-28T23:30:00Z")),
        Some(at("2026-03-29T05:00:00Z"))
    );
    assert_eq!(night.open_at(at("2026-03-29T05:00:00Z")), None);
    assert_eq!(night.open_at(at("2026-03-28T20:59:59Z")), None);
    assert_eq!(
        night.open_at(at("2026-03-28T21:00:00Z")),
        Some(at("2026-03-29T05:00:00Z"))
    );
}

#[test]
fn handles_a_day_that_a_time_zone_skipped() {
    // Samoa skipped 30 December 2011.
    let daily = window("0 12 * * *", "1h", "Pacific/Apia");
    insta::assert_snapshot!(next_three(&daily, "2011-12-29T00:00:00Z"), @r"
    2011-12-29T22:00:00Z 2011-12-29T23:00:00Z
    2011-12-30T22:00:00Z 2011-12-30T23:00:00Z
    2011-12-31T22:00:00Z 2011-12-31T23:00:00Z
    ");
}

#[test]
fn combines_multiple_windows() {
    assert_eq!(
        window_gate(&[], &[], at("2026-01-01T00:00:00Z")),
        WindowGate::Always
    );
    let two = [
        window("0 1 * * *", "2h", "UTC"),
        window("0 3 * * *", "1h", "UTC"),
        window("30 0 1 1 *", "1h", "UTC"),
    ];
    for (now, expected) in [
        (
            "2026-01-01T00:00:00Z",
            WindowGate::Closed(Some(at("2026-01-01T00:30:00Z"))),
        ),
        (
            "2026-01-01T00:30:00Z",
            WindowGate::Open(at("2026-01-01T04:00:00Z")),
        ),
        (
            "2026-01-02T01:00:00Z",
            WindowGate::Open(at("2026-01-02T04:00:00Z")),
        ),
        (
            "2026-01-02T03:59:59Z",
            WindowGate::Open(at("2026-01-02T04:00:00Z")),
        ),
        (
            "2026-01-02T04:00:00Z",
            WindowGate::Closed(Some(at("2026-01-03T01:00:00Z"))),
        ),
    ] {
        assert_eq!(window_gate(&two, &[], at(now)), expected, "{now}");
    }
    let WindowGate::Open(until) = window_gate(
        &[window("0 * * * *", "1h", "UTC")],
        &[],
        at("2026-01-01T00:30:00Z"),
    ) else {
        panic!("closed")
    };
    assert!(until >= at("2026-01-02T00:30:00Z"), "{until}");
}

#[test]
fn leap_days() {
    insta::assert_snapshot!(next_three(&window("0 0 29 2 *", "24h", "UTC"), "2096-01-01T00:00:00Z"), @r"
    2096-02-29T00:00:00Z 2096-03-01T00:00:00Z
    2104-02-29T00:00:00Z 2104-03-01T00:00:00Z
    2108-02-29T00:00:00Z 2108-03-01T00:00:00Z
    ");
}

fn zones() -> Vec<String> {
    TimeZoneDatabase::bundled()
        .available()
        .map(|n| n.to_string())
        .collect()
}

fn any_window() -> impl Strategy<Value = MaintenanceWindow> {
    let hours = prop::sample::select(vec!["0", "1", "2", "3", "23", "*", "*/6", "0-4", "2,14"]);
    let days = prop::sample::select(vec![
        "* * *",
        "* * 1-5",
        "* * 0",
        "1,15 * *",
        "* 3,4,10,11 *",
        "31 * 6",
    ]);
    let minutes = prop::sample::select(vec!["0", "30", "59", "*/20", "15,45"]);
    (
        minutes,
        hours,
        days,
        1u16..=7 * 24 * 60,
        prop::sample::select(zones()),
    )
        .prop_map(|(minute, hour, days, duration, zone)| {
            window(
                &format!("{minute} {hour} {days}"),
                &format!("{}h{:02}m", duration / 60, duration % 60),
                &zone,
            )
        })
}

/// Generates a timestamp between 1975 and 2055.
fn any_time() -> impl Strategy<Value = Timestamp> {
    (157_000_000i64..2_680_000_000).prop_map(|s| Timestamp::from_second(s).unwrap())
}

/// Asserts that a daily window opens once for each day. Each opening is at the scheduled local time,
/// unless a change of the clocks skips that time.
fn assert_opens_once_a_day(hour: i8, minute: i8, zone: &str, after: Timestamp) {
    let window = window(&format!("{minute} {hour} * * *"), "1h", zone);
    let zone = window.zone();
    let is_skipped = |day: &jiff::civil::Date| {
        let scheduled = zone
            .get()
            .to_ambiguous_timestamp(day.at(hour, minute, 0, 0));
        matches!(scheduled.offset(), jiff::tz::AmbiguousOffset::Gap { .. })
    };
    let scheduled_day = |opening: Timestamp| {
        let local = opening.to_zoned(zone.get().clone());
        let day = local.date();
        if local.datetime() == day.at(hour, minute, 0, 0) {
            return day;
        }
        let candidates = [day, day.yesterday().unwrap()];
        let skipped = candidates.into_iter().find(is_skipped);
        skipped.unwrap_or_else(|| panic!("{local} is not a scheduled time"))
    };
    let openings = window.openings(after, 40);
    let days: Vec<_> = openings.iter().map(|o| scheduled_day(o.from)).collect();
    assert!(days.windows(2).all(|pair| pair[0] < pair[1]), "{days:?}");
}

#[test]
fn a_skipped_hour_before_midnight_moves_the_opening_to_the_next_day() {
    let after = "2029-03-20T00:00:00Z".parse().unwrap();
    assert_opens_once_a_day(23, 0, "America/Nuuk", after);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn openings_are_in_order_and_open(w in any_window(), after in any_time()) {
        let openings = w.openings(after, 5);
        prop_assert_eq!(openings.len(), 5);
        let mut before = after;
        for o in openings {
            prop_assert!(o.from > before);
            prop_assert_eq!(o.until.duration_since(o.from), w.duration.get());
            prop_assert!(w.open_at(o.from).is_some_and(|until| until == o.until), "{:?} at {}", w.open_at(o.from), o.from);
            before = o.from;
        }
    }

    #[test]
    fn open_at_is_consistent_with_openings(w in any_window(), now in any_time()) {
        // Iterate over every opening that could contain `now`.
        let mut last = None;
        let mut after = now.checked_sub(w.duration.get()).unwrap();
        while let Some(o) = w.openings(after, 1).first().copied().filter(|o| o.from <= now) {
            last = Some(o.until);
            after = o.from;
        }
        prop_assert_eq!(w.open_at(now), last.filter(|until| *until > now));
    }

    #[test]
    fn daily_window_opens_on_schedule_or_after_a_skipped_time(hour in 0i8..24, minute in 0i8..60, zone in prop::sample::select(zones()), after in any_time()) {
        assert_opens_once_a_day(hour, minute, &zone, after);
    }

    #[test]
    fn gate_is_open_if_any_window_is_open(windows in prop::collection::vec(any_window(), 1..4), now in any_time()) {
        let open: Vec<_> = windows.iter().filter_map(|w| w.open_at(now)).collect();
        match window_gate(&windows, &[], now) {
            WindowGate::Always => prop_assert!(false),
            WindowGate::Open(until) => {
                prop_assert!(open.iter().all(|o| *o <= until) && !open.is_empty());
                let just_before = until.checked_sub(SignedDuration::from_secs(1)).unwrap();
                prop_assert!(windows.iter().any(|w| w.open_at(just_before).is_some()));
                let at_least_a_day = until.duration_since(now) >= SignedDuration::from_hours(24);
                prop_assert!(at_least_a_day || windows.iter().all(|w| w.open_at(until).is_none()));
            }
            WindowGate::Closed(next) => {
                prop_assert!(open.is_empty());
                let next = next.unwrap();
                prop_assert!(windows.iter().all(|w| w.openings(now, 1)[0].from >= next));
            }
        }
    }
}

fn blackout(from: &str, to: &str) -> serde_json::Result<Blackout> {
    let dates = serde_json::json!({ "from": from, "to": to, "timeZone": "Europe/Berlin" });
    let blackout = Blackout::deserialize(&dates)?;
    assert_eq!(serde_json::json!(blackout), dates);
    Ok(blackout)
}

#[test]
fn blackouts_close_every_window_on_their_days() {
    use WindowGate::{Always, Closed, Open};
    // The blackouts are adjacent and unordered, and summer time starts on the last day.
    let blackouts = [("2026-03-29", "2026-03-29"), ("2026-03-20", "2026-03-28")]
        .map(|(from, to)| blackout(from, to).unwrap());
    let march = |time: &str| at(&format!("2026-03-{time}:00:00Z"));
    let nightly = [window("0 20 * * *", "6h", "UTC")];
    let mondays = [window("0 1 * * MON", "1h", "UTC")];

    for (windows, now, expected) in [
        (&[][..], "19T22", Always),
        (&[], "19T23", Closed(Some(march("29T22")))),
        (&[], "29T22", Always),
        (&nightly, "19T21", Open(march("19T23"))),
        (&nightly, "25T21", Closed(Some(march("29T22")))),
        (&nightly, "29T22", Open(march("30T02"))),
        (&mondays, "17T00", Closed(Some(march("30T01")))),
    ] {
        let gate = window_gate(windows, &blackouts, march(now));
        assert_eq!(gate, expected, "{now}");
    }

    let starts = |now| -> Vec<_> {
        nightly[0]
            .openings_outside(&blackouts, march(now))
            .take(2)
            .map(|opening| opening.from)
            .collect()
    };
    assert_eq!(starts("19T12"), ["19T20", "29T22"].map(march));
    assert_eq!(starts("29T21"), ["29T22", "30T20"].map(march));
}

#[test]
fn rejects_invalid_blackouts() {
    for to in ["2026-01-03", "2027-02-30", "9999-12-31"] {
        assert!(blackout("2026-12-20", to).is_err(), "{to}");
    }
}
