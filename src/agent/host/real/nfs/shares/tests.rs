use zvolt_kernel::nfsd::{Rights, RootMapping};

use super::*;
use crate::model::volume::{Admission, VolumeType};

const ROOT: &str = "/run/zvolt/nfs";
const CLIENT: &str = "10.0.0.1";
const NETWORK: &str = "10.0.0.0/24";
/// The name of the storage host.
pub(crate) const NODE: &str = "here";

/// A filesystem volume of this host, and the share that its status records.
pub(crate) fn admitted(name: &str) -> (Volume, Share) {
    let mut volume = crate::store::conformance::volume(name);
    volume.spec.volume_type = VolumeType::Filesystem;
    volume.spec.owner_node = NODE.into();
    let share = Share::new(name);
    volume.status.admissions = vec![Admission::Share(ShareAdmission {
        initiator_id: "host".into(),
        share: share.clone(),
        portal: None,
    })];
    (volume, share)
}

/// Gives the same verdict on every address.
impl AddressCheck for Option<bool> {
    fn allows(&self, _: &SharedVolume, _: IpAddr) -> Option<bool> {
        *self
    }
}

fn begun(volumes: &[&Volume], left: &[&Share]) -> Shares {
    let mut shares = Shares::new(Path::new(ROOT));
    shares.check_with(Arc::new(Some(true)));
    let left = left.iter().copied().cloned().collect();
    shares.begin(volumes, left, NODE, &["movable".to_owned()].into());
    shares
}

fn exported(share: &Share, network: &str) -> SharedVolume {
    SharedVolume {
        share: share.clone(),
        dataset: "tank/csi/fs/v".into(),
        pool_guid: 77,
        node: "host".into(),
        networks: Some(vec![network.parse().unwrap()]),
        rights: Rights::ReadWrite,
        root: RootMapping::NOBODY,
        needs_tls: false,
    }
}

/// A file handle that a client obtained at the address `got_at`, and now uses from the address `used_from`.
fn handle(share: &Share, got_at: &str, used_from: &str) -> Handle {
    Handle {
        domain: format!("{DOMAIN}{used_from}"),
        kind: 6,
        name: share.id_for(got_at.parse().unwrap()).to_vec(),
    }
}

/// Whether a client may use a share; `None` if that is not known yet. Also checks that its path and its handle get the same answer.
fn may_use(shares: &Shares, client: &str, share: &Share) -> Option<bool> {
    let handle = handle(share, CLIENT, client);
    let by_path = Upcall::Path {
        domain: handle.domain.clone(),
        path: shares.path_of(share),
    };
    let [by_path, by_handle] = [by_path, Upcall::Handle(handle)].map(|q| match shares.reply(&q) {
        Reply::Grant(granted, Answer::Handle { path, .. }) => {
            assert_eq!((&granted, path), (share, shares.path_of(share)));
            Some(true)
        }
        Reply::Other(Answer::Path { export: None, .. } | Answer::NoHandle(_)) => Some(false),
        Reply::Later => None,
        other => panic!("{other:?}"),
    });
    assert_eq!(by_path, by_handle);
    by_path
}

#[test]
fn rule_04_a_client_gets_its_own_share_and_no_other_and_nothing_after_the_fence() {
    let mut shares = begun(&[], &[]);
    let (one, other) = (Share::new("v"), Share::new("w"));
    shares.export(&exported(&one, NETWORK));
    shares.export(&exported(&other, "10.0.1.0/24"));
    assert_eq!(may_use(&shares, CLIENT, &one), Some(true));
    assert_eq!(
        may_use(&shares, CLIENT, &other),
        Some(false),
        "a share for another network is denied"
    );
    assert_eq!(
        may_use(&shares, CLIENT, &Share::new("v")),
        Some(false),
        "an unknown path is denied"
    );
    shares.withdraw(&one);
    assert_eq!(may_use(&shares, CLIENT, &one), Some(false));
}

#[test]
fn a_node_keeps_its_handles_at_another_address_in_the_networks_of_the_volume() {
    let mut shares = begun(&[], &[]);
    let share = Share::new("v");
    shares.export(&exported(&share, NETWORK));
    assert_eq!(may_use(&shares, "10.0.0.2", &share), Some(true));
    assert_eq!(may_use(&shares, "10.0.1.2", &share), Some(false));
}

#[test]
fn closed_a_stranger_cannot_mount_and_one_with_a_handle_waits_until_the_fence() {
    let mut shares = begun(&[], &[]);
    let share = Share::new("v");
    shares.export(&exported(&share, NETWORK));
    shares.check_with(Arc::new(None::<bool>));
    assert_eq!(may_use(&shares, CLIENT, &share), None);

    shares.check_with(Arc::new(Some(false)));
    let handle = handle(&share, CLIENT, CLIENT);
    let (domain, path) = (handle.domain.clone(), shares.path_of(&share));
    let stranger = |refusal| Reply::Stranger(share.clone(), CLIENT.parse().unwrap(), refusal);
    let by_path = Upcall::Path {
        domain: domain.clone(),
        path: path.clone(),
    };
    assert_eq!(
        shares.reply(&by_path),
        stranger(Some(Answer::NotNow { domain, path }))
    );
    assert_eq!(shares.reply_about_handle(&handle), stranger(None));
    shares.note_granted(&handle);
    assert_eq!(shares.reply(&by_path), stranger(None));
    assert!(shares.granted().is_empty() && shares.knows_all_handles());
    shares.withdraw(&share);
    assert_eq!(may_use(&shares, CLIENT, &share), Some(false));
}

#[test]
fn an_upcall_stays_open_until_its_share_is_exported_or_withdrawn() {
    let ((volume, share), left) = (admitted("v"), Share::new("v"));
    let mut shares = begun(&[&volume], &[&share, &left]);
    assert_eq!(
        may_use(&shares, CLIENT, &share),
        None,
        "the answer is postponed while the share's pool is missing"
    );
    assert_eq!(
        may_use(&shares, CLIENT, &left),
        None,
        "the answer is postponed, because the share's Volume may be unreadable"
    );
    assert_eq!(shares.observe(&volume, false).stale, [left.clone()].into());
    shares.export(&exported(&share, NETWORK));
    shares.withdraw(&left);
    assert_eq!(may_use(&shares, CLIENT, &share), Some(true));
    assert_eq!(may_use(&shares, CLIENT, &left), Some(false));
}

#[test]
fn handles_from_an_earlier_agent_are_checked_against_the_current_networks() {
    let (volume, share) = admitted("v");
    let mut shares = begun(&[&volume], &[&share]);
    let inherited = ["10.0.0.1", "10.0.1.1"].map(|client| handle(&share, client, client));
    inherited.iter().for_each(|one| shares.note_granted(one));
    assert!(!shares.knows_all_handles() && shares.granted().is_empty());
    shares.export(&exported(&share, NETWORK));
    assert!(shares.knows_all_handles());
    assert_eq!(shares.handles_of(&share), inherited.clone().into());
    assert_eq!(shares.granted(), [inherited[0].clone()].into());
}

#[test]
fn a_share_that_somebody_has_unmounted_is_not_served_until_it_is_exported_again() {
    let (volume, share) = admitted("v");
    let mut shares = begun(&[&volume], &[]);
    shares.export(&exported(&share, NETWORK));
    assert!(shares.note_unmounted(&share) && !shares.note_unmounted(&share));
    assert_eq!(may_use(&shares, CLIENT, &share), None);
    assert_eq!(shares.observe(&volume, false), ObservedShares::default());
    shares.export(&exported(&share, NETWORK));
    assert_eq!(may_use(&shares, CLIENT, &share), Some(true));
}

#[test]
fn the_nodes_of_a_pool_that_leaves_are_not_refused() {
    let (mut volume, share) = admitted("v");
    let mut shares = begun(&[&volume], &[]);
    shares.export(&exported(&share, NETWORK));
    assert_eq!(shares.take_pool("other"), []);
    assert_eq!(shares.take_pool("tank"), std::slice::from_ref(&share));
    assert_eq!(may_use(&shares, CLIENT, &share), None);
    volume.status.admissions.clear();
    let seen = shares.observe(&volume, false);
    assert_eq!(
        seen.stale,
        [share].into(),
        "a share that was fenced on another host is stale"
    );
}

#[test]
fn the_server_waits_only_for_shares_that_nodes_have_at_the_addresses_of_this_host() {
    let ((own, share), (mut movable, _)) = (admitted("own"), admitted("movable"));
    movable.spec.pool = "movable".into();
    let mut shares = begun(&[&own, &movable], &[]);
    assert!(shares.has_late());
    shares.export(&exported(&share, NETWORK));
    assert!(!shares.has_late());
}

#[test]
fn there_is_a_grace_period_only_if_a_node_may_have_had_locks_on_this_host() {
    let (mut volume, share) = admitted("v");
    assert!(
        begun(&[&volume], &[]).has_clients(),
        "an admitted node may have held locks before the reboot"
    );
    volume.spec.owner_node = "elsewhere".into();
    let mut shares = begun(&[&volume], &[]);
    shares.export(&exported(&share, NETWORK));
    assert!(
        !shares.has_clients(),
        "the node's locks were on another host"
    );
    shares.note_granted(&handle(&share, CLIENT, CLIENT));
    assert!(
        shares.has_clients(),
        "a node that was granted access may hold locks when the server is restarted"
    );
    shares.withdraw(&share);
    assert!(!shares.has_clients());
}

#[test]
fn an_upcall_about_a_foreign_domain_is_not_answered() {
    let shares = begun(&[], &[]);
    let root = |domain: &str| {
        shares.reply(&Upcall::Path {
            domain: domain.into(),
            path: ROOT.into(),
        })
    };
    let own = root("zvolt/fd00::1");
    assert!(matches!(
        own,
        Reply::Other(Answer::Path {
            export: Some(Export::Root),
            ..
        })
    ));
    assert_eq!(root("*"), Reply::Foreign);
}
