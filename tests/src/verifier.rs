//! Counts the instructions that the kernel's verifier processes for each BPF program.
//!
//! Before Linux 5.16 only the verifier's log has that number, and aya keeps the log of a rejected
//! program alone. So this module does the last steps of loading itself.

use std::collections::{BTreeMap, HashSet};
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};

use anyhow::{Context as _, Result, ensure};
use aya::VerifierLogLevel;
use aya::maps::MapData;
use aya::sys::{is_btf_feature_supported, is_btf_supported};
use aya_obj::generated::{bpf_attr, bpf_cmd, bpf_map_type, bpf_prog_type};
use aya_obj::{Object, Program, ProgramSection};
use weave_embedded::BPF_OBJECT;

/// Returns the number of verified instructions of each program, by its name.
///
/// The constants that the daemon sets stay variable, so the verifier follows the code for all of
/// their values.
pub fn verified_instructions() -> Result<BTreeMap<String, u32>> {
    raise_memlock();
    let mut object = Object::parse(&BPF_OBJECT.bytes()?)?;
    let btf = load_btf(&mut object)?;
    let _maps = link(&mut object, &btf)?;

    let mut counts = BTreeMap::new();
    for (name, program) in &object.programs {
        let count =
            verify(&object, program, &btf).with_context(|| format!("cannot verify {name}"))?;
        counts.insert(name.clone(), count);
    }
    Ok(counts)
}

/// Lifts the limit against which Linux 5.10 counts maps. Later kernels need no such permission, so
/// a refusal is ignored.
fn raise_memlock() {
    let unlimited = libc::rlimit {
        rlim_cur: libc::RLIM_INFINITY,
        rlim_max: libc::RLIM_INFINITY,
    };
    // SAFETY: the call only reads `unlimited`.
    unsafe { libc::setrlimit(libc::RLIMIT_MEMLOCK, &unlimited) };
}

/// Loads the object's types, from which the verifier learns which functions are global.
fn load_btf(object: &mut Object) -> Result<OwnedFd> {
    ensure!(is_btf_supported()?, "the kernel does not support BTF");
    let is_supported = |feature| is_btf_feature_supported(feature).unwrap_or(false);
    let btf = object.fixup_and_sanitize_btf(|| Some(is_supported))?;
    let bytes = btf.context("the object has no BTF")?.to_bytes();

    // SAFETY: the union consists of integers, and its one address points to `bytes`.
    unsafe {
        let mut attributes: bpf_attr = std::mem::zeroed();
        attributes.__bindgen_anon_7.btf = bytes.as_ptr() as u64;
        attributes.__bindgen_anon_7.btf_size = bytes.len() as u32;
        load(bpf_cmd::BPF_BTF_LOAD, &mut attributes).context("cannot load BTF")
    }
}

/// Joins each program with its functions and with new maps. Returns the maps, which must stay open.
fn link(object: &mut Object, btf: &OwnedFd) -> Result<Vec<MapData>> {
    let mut definitions = std::mem::take(&mut object.maps);
    let mut maps = Vec::new();
    let mut targets = Vec::new();
    for (name, definition) in &mut definitions {
        // The value of a ring buffer is only a type in Rust, which the kernel refuses.
        if definition.map_type() == bpf_map_type::BPF_MAP_TYPE_RINGBUF as u32 {
            definition.set_value_size(0);
        }
        let map = MapData::create(definition.clone(), name, Some(btf.as_fd()))?;
        targets.push((name.as_str(), map.fd().as_fd().as_raw_fd(), &*definition));
        maps.push(map);
    }

    let sections: HashSet<usize> = object
        .functions
        .keys()
        .map(|(section, _)| *section)
        .collect();
    object.relocate_maps(targets.into_iter(), &sections)?;
    object.relocate_calls(&sections)?;
    Ok(maps)
}

/// Loads a program, and returns the number of its verified instructions.
fn verify(object: &Object, program: &Program, btf: &OwnedFd) -> Result<u32> {
    let code = &object.functions[&program.function_key()];
    let functions = code.func_info.func_info_bytes();
    let kind = match program.section {
        ProgramSection::Xdp { .. } => bpf_prog_type::BPF_PROG_TYPE_XDP,
        _ => bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS,
    };

    let mut log = vec![0u8; 64 * 1024];
    // SAFETY: the union consists of integers, and each address points to a buffer of the size that
    // is given with it.
    let loaded = unsafe {
        let mut attributes: bpf_attr = std::mem::zeroed();
        let fields = &mut attributes.__bindgen_anon_3;
        fields.prog_type = kind as u32;
        fields.license = program.license.as_ptr() as u64;
        fields.insns = code.instructions.as_ptr() as u64;
        fields.insn_cnt = code.instructions.len() as u32;
        fields.prog_btf_fd = btf.as_raw_fd() as u32;
        fields.func_info = functions.as_ptr() as u64;
        fields.func_info_cnt = code.func_info.len() as u32;
        fields.func_info_rec_size = code.func_info_rec_size as u32;
        fields.log_level = VerifierLogLevel::STATS.bits();
        fields.log_buf = log.as_mut_ptr() as u64;
        fields.log_size = log.len() as u32;
        load(bpf_cmd::BPF_PROG_LOAD, &mut attributes)
    };

    let log = CStr::from_bytes_until_nul(&log)?.to_str()?;
    loaded.with_context(|| log.to_owned())?;
    let summary = log.lines().find_map(|line| line.strip_prefix("processed "));
    let count = summary.and_then(|summary| summary.split(' ').next());
    Ok(count
        .with_context(|| format!("no count in the log: {log}"))?
        .parse()?)
}

/// Runs a command of bpf(2) that returns a new file descriptor.
///
/// # Safety
/// The addresses in `attributes` must be valid for the command.
unsafe fn load(command: bpf_cmd, attributes: &mut bpf_attr) -> io::Result<OwnedFd> {
    let attributes = std::ptr::from_mut(attributes);
    // SAFETY: guaranteed by the caller.
    match unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command as libc::c_int,
            attributes,
            size_of::<bpf_attr>(),
        )
    } {
        -1 => Err(io::Error::last_os_error()),
        // SAFETY: the descriptor is new, and has no other owner.
        descriptor => Ok(unsafe { OwnedFd::from_raw_fd(descriptor as i32) }),
    }
}
