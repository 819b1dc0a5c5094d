//! A model of ZFS.
