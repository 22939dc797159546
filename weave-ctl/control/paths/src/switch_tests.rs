//! Tests of the overlay switch.
#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;

use super::*;

const UID: u64 = 7;
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

fn at(milliseconds: u64) -> Now {
    Duration::from_millis(milliseconds)
}

fn from() -> SocketAddr {
    SocketAddr::new(PEER, 6783)
}

fn both(quick: bool) -> Switch {
    with_headers(quick, Headers::default())
}

fn with_headers(quick: bool, headers: Headers) -> Switch {
    let theirs = ["fastdp".to_owned(), "sleeve".to_owned()];
    let new = SwitchConfig {
        conn_uid: UID,
        ours: &[FASTDP, SLEEVE],
        theirs: &theirs,
        fastdp: Ok(PEER),
        sleeve: Ok(Some(from())),
        headers,
        quick,
    };
    Switch::new(at(0), new).unwrap()
}

fn beat() -> ReceivedHeartbeat {
    ReceivedHeartbeat {
        conn_uid: UID,
        frame_len: 1390,
        claimed_len: 1390,
        kind: 0,
        from: PEER,
    }
}

fn sleeve_beat() -> PathEvent {
    PathEvent::Heartbeat {
        conn_uid: UID,
        from: from(),
    }
}

/// Returns a switch on which both paths work and the fast path is in use.
fn running(quick: bool) -> Switch {
    let mut switch = both(quick);
    switch.on_sleeve(at(1), sleeve_beat());
    switch.on_heartbeat(at(1), beat());
    // Acknowledgements of heartbeats: index 1 and tag 1 for sleeve, index 0 and tag 0 for the fast path.
    switch.on_control(at(2), 1, 1, &[]);
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "the first overlay that works"
    );
    let actions = switch.on_control(at(3), 0, 0, &[]);
    assert!(actions.contains(&Action::Changed) && !actions.contains(&Action::Established));
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
    switch.on_heartbeat(at(100), beat());
    switch
}

fn reception_report(index: u8, receives: bool) -> Action {
    let tag = CONTROL_HEARTBEAT_STATUS;
    let data = vec![receives.into()];
    Action::Control { index, tag, data }
}

/// Runs all timers until `end`, and returns the resulting actions.
fn run(switch: &mut Switch, end: Now) -> Vec<Action> {
    let mut all = Vec::new();
    while switch.next_deadline() <= end {
        let now = switch.next_deadline();
        all.extend(switch.tick(now));
    }
    all
}

#[test]
fn the_first_acknowledgement_establishes_the_connection() {
    let mut switch = both(true);
    assert_eq!(switch.overlay(), None);
    let actions = switch.on_control(at(5), 0, 0, &[]);
    assert!(actions.contains(&Action::Established));
    let again = switch.on_control(at(6), 1, 1, &[]);
    assert!(!again.contains(&Action::Established));
    assert_eq!(switch.reason(), None);
}

#[test]
fn frames_leave_a_blocked_fast_path_within_two_seconds_and_return() {
    let mut switch = running(true);
    let actions = run(&mut switch, at(1900));
    assert!(
        actions.contains(&reception_report(0, false)),
        "the peer gets a report"
    );
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Fastdp),
        "the peer may only be busy"
    );
    // The remote answers with a heartbeat on sleeve.
    let actions = switch.on_sleeve(at(1901), sleeve_beat());
    assert!(actions.contains(&Action::Changed));
    assert_eq!(switch.overlay(), Some(Overlay::Sleeve));
    assert!(switch.reason().is_some());
    let actions = switch.on_heartbeat(at(5000), beat());
    assert!(actions.contains(&reception_report(0, true)));
    assert_eq!((switch.overlay(), switch.reason()), (Some(Overlay::Fastdp), None));
}

#[test]
fn frames_leave_a_blocked_idle_path_within_two_seconds_of_the_first_frame() {
    let mut switch = running(true);
    let traffic_report = |traffic: bool| Action::Control {
        index: 0,
        tag: CONTROL_TRAFFIC,
        data: vec![traffic.into()],
    };
    assert_eq!(switch.on_traffic(at(200), false), [traffic_report(false)]);
    switch.on_control(at(200), 0, CONTROL_TRAFFIC, &[0]);
    switch.on_heartbeat(at(5000), beat());
    assert!(!run(&mut switch, at(19_900)).contains(&reception_report(0, false)));
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
    let actions = switch.on_traffic(at(20_000), true);
    assert_eq!(actions, [traffic_report(true)]);
    run(&mut switch, at(21_500));
    switch.on_sleeve(at(21_501), sleeve_beat());
    assert_eq!(switch.overlay(), Some(Overlay::Sleeve));
}

#[test]
fn sleeve_is_used_when_heartbeats_do_not_reach_the_peer() {
    let mut switch = running(true);
    let actions = switch.on_control(at(150), 0, CONTROL_HEARTBEAT_STATUS, &[0]);
    assert!(actions.contains(&Action::Sleeve(SpecialFrame::Heartbeat { conn_uid: UID })));
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "one direction is blocked, so both ends use sleeve"
    );
    switch.on_control(at(160), 0, CONTROL_HEARTBEAT_STATUS, &[1]);
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
}

#[test]
fn weave_net_2_has_a_timeout_of_one_minute_and_gets_no_reports() {
    let mut switch = running(false);
    let actions = run(&mut switch, at(59_000));
    assert!(!actions.iter().any(|a| matches!(
        a,
        Action::Control {
            tag: CONTROL_HEARTBEAT_STATUS,
            ..
        }
    )));
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
    switch.on_sleeve(at(59_500), sleeve_beat());
    run(&mut switch, at(60_200));
    assert_eq!(switch.overlay(), Some(Overlay::Sleeve));
}

#[test]
fn the_path_mtu_measured_by_sleeve_is_used_when_the_fast_path_fails() {
    let mut switch = running(true);
    // The kernel reports the MTU, and a test packet of that size arrives.
    let measured = |switch: &mut Switch, now, path_mtu: u16| {
        switch.on_sleeve(now, PathEvent::TooBig { path_mtu });
        switch.on_control(now, 1, 3, &(path_mtu - 62).to_be_bytes())
    };
    measured(&mut switch, at(200), 1400);
    assert_eq!(switch.path_mtu(), None, "full-size heartbeats arrive");
    run(&mut switch, at(1900));
    assert_eq!(switch.path_mtu(), Some(1400));
    switch.on_heartbeat(at(2000), beat());
    measured(&mut switch, at(2100), 1300);
    assert_eq!(switch.path_mtu(), Some(1400), "heartbeats of that size arrive");
    let actions = measured(&mut switch, at(2200), 1500);
    assert!(actions.contains(&Action::Changed));
    assert_eq!(switch.path_mtu(), Some(1500), "a larger size is adopted");
}

#[test]
fn a_connection_without_heartbeats_on_any_path_is_closed() {
    let mut switch = running(true);
    assert!(!run(&mut switch, at(60_000)).contains(&Action::Close));
    assert!(run(&mut switch, at(60_200)).contains(&Action::Close));
}

#[test]
fn control_messages_use_the_index_in_the_common_overlays() {
    let theirs = ["sleeve".to_owned()];
    let new = |fastdp, theirs| SwitchConfig {
        conn_uid: UID,
        ours: &[FASTDP, SLEEVE],
        theirs,
        fastdp,
        sleeve: Ok(Some(from())),
        headers: Headers {
            ipv6: false,
            sealed: true,
        },
        quick: true,
    };
    let mut switch = Switch::new(at(0), new(Ok(PEER), &theirs)).unwrap();
    assert_eq!(switch.reason(), Some(Fallback::NotOffered));
    switch.on_control(at(1), 0, 1, &[]);
    assert_eq!(switch.overlay(), Some(Overlay::Sleeve), "sleeve is index 0 here");

    let theirs = ["fastdp".to_owned(), "sleeve".to_owned()];
    let mut switch = Switch::new(at(0), new(Err(Fallback::LinkLocal), &theirs)).unwrap();
    switch.on_control(at(1), 0, 0, &[]);
    assert_eq!(switch.overlay(), None, "the fast path keeps its index");
    switch.on_control(at(1), 1, 1, &[]);
    assert_eq!(
        (switch.overlay(), switch.reason()),
        (Some(Overlay::Sleeve), Some(Fallback::LinkLocal))
    );

    let without = SwitchConfig {
        ours: &[SLEEVE],
        ..new(Err(Fallback::Disabled), &theirs)
    };
    let mut switch = Switch::new(at(0), without).unwrap();
    switch.on_control(at(1), 0, 1, &[]);
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "overlays that this host does not offer have no index"
    );

    let nothing = ["awsvpc".to_owned()];
    assert!(Switch::new(at(0), new(Ok(PEER), &nothing)).is_err());
}

#[test]
fn invalid_control_messages_are_ignored() {
    let mut switch = both(true);
    for (index, tag, data) in [
        (0, 9, &[][..]),
        (7, 1, &[]),
        (0, CONTROL_HEARTBEAT_STATUS, &[]),
        (1, 3, &[1]),
        (0, 1, &[0; 64]),
    ] {
        switch.on_control(at(1), index, tag, data);
    }
    assert_eq!(switch.overlay(), None);
}

#[test]
fn an_encrypted_fast_path_waits_for_keys_and_never_moves() {
    let mut switch = with_headers(
        true,
        Headers {
            ipv6: false,
            sealed: true,
        },
    );
    assert!(!switch.tick(at(0)).contains(&Action::FastdpHeartbeat));
    assert_eq!(switch.on_keys(), [Action::FastdpHeartbeat]);
    assert!(switch.tick(at(1000)).contains(&Action::FastdpHeartbeat));
    let from = [192, 0, 2, 9].into();
    assert_eq!(
        switch.on_heartbeat(at(1001), ReceivedHeartbeat { from, ..beat() }),
        []
    );
    assert_eq!(switch.fastdp().unwrap().remote(), PEER);
}
