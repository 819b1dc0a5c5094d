// Verifier runs the check of external-snapshot-metadata's library: it copies the blocks that the driver lists from one file to
// another, and fails unless both are then equal.
package main

import (
	"context"
	"flag"
	"log"
	"os"
	"time"

	"github.com/kubernetes-csi/external-snapshot-metadata/pkg/iterator"
	"k8s.io/client-go/tools/clientcmd"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	// With so few ranges in a message, even a short list has several messages.
	args := iterator.Args{Namespace: "default", SANamespace: "default", MaxResults: 2}
	kubeconfig := flag.String("kubeconfig", "", "the kubeconfig file")
	image := flag.String("image", "", "a file with the content of the snapshot")
	backup := flag.String("backup", "", "a file with the content of the base, which is changed")
	flag.StringVar(&args.SAName, "account", "", "the service account that calls the sidecar")
	flag.StringVar(&args.SnapshotName, "snapshot", "", "the name of the VolumeSnapshot")
	flag.StringVar(&args.PrevSnapshotName, "base", "", "the name of the earlier VolumeSnapshot")
	flag.StringVar(&args.PrevSnapshotID, "base-id", "", "the CSI ID of the earlier snapshot")
	flag.Parse()
	if *kubeconfig == "" {
		log.Fatal("-kubeconfig is required")
	}

	args.Clients = must(iterator.BuildClients(must(clientcmd.BuildConfigFromFlags("", *kubeconfig))))
	args.Emitter = &iterator.VerifierEmitter{
		SourceDevice: must(os.Open(*image)),
		TargetDevice: must(os.OpenFile(*backup, os.O_RDWR, 0)),
	}
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	if err := iterator.GetSnapshotMetadata(ctx, args); err != nil {
		log.Fatal(err)
	}
}
