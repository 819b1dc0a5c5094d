/* For the profile `quick`: puts functions that run together next to each other. Linux maps 64 KiB around each page that a program
 * touches, so in the compiler's order, a node would have half of the program resident.
 *
 * The patterns match mangled names, in which each word follows its length. A function goes to the first line that matches it, and else
 * stays in .text. A pattern that is out of date costs only memory.
 */
SECTIONS {
  .text.sorted : {
    /* The start of every process */
    *(.text.*augment_*_for_update* .text.*update_from_arg*)
    *(.text.*augment_*)
    *(.text.*12clap_builder*)

    /* What a node does not use */
    *(.text.*9KubeStore* .text.*kube_* .text.*k8s_openapi* .text.*serde_saphyr* .text.*13opentelemetry* .text.*4ureq*)
    *(.text.*5agent*)
    *(.text.*3cli*)
    *(.text.*10controller*)

    /* What it uses in part */
    *(.text.*4sort*)
    *(.text.*5serve*)
    *(.text.*5store*)
    *(.text.*serde*)
    *(.text.*5Debug3fmt*)
    *(.text.*netlink*)
    *(.text.*regex*)
    *(.text.*6rustls*)
    *(.text.*3csi*)
    *(.text.*4node4link* .text.*7channel*)
    *(.text.*5tonic* .text.*5hyper* .text.*2h2*)
    *(.text.*5btree*)
    *(.text.*4node*)
    *(.text.*5model*)
    *(.text.*12zvolt_kernel*)
    *(.text.*5tokio*)
  }
} INSERT AFTER .text;
