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

fn both() -> OverlaySwitch {
    with_headers(SleeveHeaders::default())
}

fn with_headers(headers: SleeveHeaders) -> OverlaySwitch {
    let theirs = ["fastdp".to_owned(), "sleeve".to_owned()];
    let new = SwitchConfig {
        conn_uid: UID,
        ours: &[FASTDP, SLEEVE],
        theirs: &theirs,
        fastdp: Ok(PEER),
        sleeve: Some(from()),
        headers,
    };
    OverlaySwitch::new(at(0), new).unwrap()
}

fn beat() -> ReceivedHeartbeat {
    ReceivedHeartbeat {
        conn_uid: UID,
        frame_len: 1390,
        claimed_len: 1390,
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
fn running() -> OverlaySwitch {
    let mut switch = both();
    switch.on_sleeve(at(1), sleeve_beat());
    switch.on_heartbeat(at(1), beat());

    // Acknowledgements of heartbeats: index 1 and tag 1 for sleeve, index 0 and tag 0 for the fast
    // path.
    switch.on_control(at(2), 1, 1, &[]);
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "the first overlay that works"
    );

    let actions = switch.on_control(at(3), 0, 0, &[]);
    assert!(
        actions.contains(&SwitchAction::Changed) && !actions.contains(&SwitchAction::Established)
    );
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
    switch.on_heartbeat(at(100), beat());
    switch
}

/// Runs all timers until `end`, and returns the resulting actions.
fn run(switch: &mut OverlaySwitch, end: Now) -> Vec<SwitchAction> {
    let mut all = Vec::new();
    while switch.next_deadline() <= end {
        let now = switch.next_deadline();
        all.extend(switch.tick(now));
    }
    all
}

#[test]
fn the_first_acknowledgement_establishes_the_connection() {
    let mut switch = both();
    assert_eq!(switch.overlay(), None);
    let actions = switch.on_control(at(5), 0, 0, &[]);
    assert!(actions.contains(&SwitchAction::Established));
    let again = switch.on_control(at(6), 1, 1, &[]);
    assert!(!again.contains(&SwitchAction::Established));
    assert_eq!(switch.reason(), None);
}

#[test]
fn frames_leave_a_silent_fast_path_after_one_minute() {
    let mut switch = running();
    run(&mut switch, at(59_000));
    assert_eq!(switch.overlay(), Some(Overlay::Fastdp));
    switch.on_sleeve(at(59_500), sleeve_beat());
    run(&mut switch, at(60_200));
    assert_eq!(switch.overlay(), Some(Overlay::Sleeve));
}

/// Lets sleeve measure a path MTU: the kernel reports it, and a test packet of that size arrives.
fn measure_mtu(switch: &mut OverlaySwitch, now: Now, path_mtu: u16) -> Vec<SwitchAction> {
    switch.on_sleeve(now, PathEvent::TooBig { path_mtu });
    switch.on_control(now, 1, 3, &(path_mtu - 62).to_be_bytes())
}

#[test]
fn the_path_mtu_measured_by_sleeve_is_used_when_the_fast_path_fails() {
    let mut switch = running();
    measure_mtu(&mut switch, at(200), 1400);
    assert_eq!(switch.path_mtu(), None, "full-size heartbeats arrive");

    switch.on_sleeve(at(59_000), sleeve_beat());
    switch.tick(at(60_100));
    assert_eq!(switch.path_mtu(), Some(1400));

    switch.on_heartbeat(at(62_000), beat());
    measure_mtu(&mut switch, at(62_100), 1300);
    assert_eq!(
        switch.path_mtu(),
        Some(1400),
        "heartbeats of that size arrive"
    );

    let actions = measure_mtu(&mut switch, at(62_200), 1500);
    assert!(actions.contains(&SwitchAction::Changed));
    assert_eq!(switch.path_mtu(), Some(1500), "a larger size is adopted");
}

#[test]
fn a_connection_without_heartbeats_on_any_path_is_closed() {
    let mut switch = running();
    assert!(!run(&mut switch, at(60_000)).contains(&SwitchAction::Close));
    assert!(run(&mut switch, at(60_200)).contains(&SwitchAction::Close));
}

#[test]
fn control_messages_use_the_index_in_the_common_overlays() {
    let theirs = ["sleeve".to_owned()];
    let new = |fastdp, theirs| SwitchConfig {
        conn_uid: UID,
        ours: &[FASTDP, SLEEVE],
        theirs,
        fastdp,
        sleeve: Some(from()),
        headers: SleeveHeaders {
            ipv6: false,
            sealed: true,
        },
    };

    let mut switch = OverlaySwitch::new(at(0), new(Ok(PEER), &theirs)).unwrap();
    assert_eq!(switch.reason(), Some(Fallback::NotOffered));
    switch.on_control(at(1), 0, 1, &[]);
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "sleeve is index 0 here"
    );

    let theirs = ["fastdp".to_owned(), "sleeve".to_owned()];
    let mut switch = OverlaySwitch::new(at(0), new(Err(Fallback::LinkLocal), &theirs)).unwrap();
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
    let mut switch = OverlaySwitch::new(at(0), without).unwrap();
    switch.on_control(at(1), 0, 1, &[]);
    assert_eq!(
        switch.overlay(),
        Some(Overlay::Sleeve),
        "overlays that this host does not offer have no index"
    );

    let nothing = ["awsvpc".to_owned()];
    assert!(OverlaySwitch::new(at(0), new(Ok(PEER), &nothing)).is_err());
}

#[test]
fn invalid_control_messages_are_ignored() {
    let mut switch = both();
    for (index, tag, data) in [
        (0, 9, &[][..]),
        (7, 1, &[]),
        (0, 0x40, &[]),
        (1, 3, &[1]),
        (0, 1, &[0; 64]),
    ] {
        switch.on_control(at(1), index, tag, data);
    }
    assert_eq!(switch.overlay(), None);
}

#[test]
fn an_encrypted_fast_path_waits_for_keys_and_never_moves() {
    let mut switch = with_headers(SleeveHeaders {
        ipv6: false,
        sealed: true,
    });
    assert!(!switch.tick(at(0)).contains(&SwitchAction::FastdpHeartbeat));
    assert_eq!(switch.on_keys(), [SwitchAction::FastdpHeartbeat]);
    assert!(
        switch
            .tick(at(1000))
            .contains(&SwitchAction::FastdpHeartbeat)
    );

    let from = [192, 0, 2, 9].into();
    assert_eq!(
        switch.on_heartbeat(at(1001), ReceivedHeartbeat { from, ..beat() }),
        []
    );
    assert_eq!(switch.fastdp().unwrap().remote(), PEER);
}
