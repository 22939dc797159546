//! Listening sockets that outlive their users.

use std::io;
use std::net::{TcpListener, TcpStream};

use weave_sockets::{SocketKey, enable, listen_tcp, release};

#[test]
fn a_socket_keeps_its_port_and_its_queue_until_it_is_released() {
    let inherited = TcpListener::bind("127.77.0.1:0").unwrap();
    let address = inherited.local_addr().unwrap();
    enable(vec![(SocketKey::Tcp(address), inherited.into())], || {});
    let listen = || listen_tcp(address);

    let first = listen().unwrap();
    assert_eq!(listen().unwrap_err().kind(), io::ErrorKind::AddrInUse);
    assert!(release(|_, _| true).is_empty(), "a claimed socket stays");
    drop(first);

    let client = TcpStream::connect(address).unwrap();
    let second = listen().unwrap();
    assert_eq!(second.0.accept().unwrap().1, client.local_addr().unwrap());
    drop(second);

    release(|_, _| true);
    assert!(TcpStream::connect(address).is_err());
}
