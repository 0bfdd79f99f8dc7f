// Command lab-kubernetes is a multi-call binary of the Kubernetes components, which the k3s stand-in starts.
// The name of the executable selects the component.
package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	_ "unsafe" // for go:linkname

	"github.com/spf13/cobra"
	"k8s.io/component-base/cli"
	"k8s.io/component-base/version"
	"k8s.io/kubectl/pkg/cmd"
	apiserver "k8s.io/kubernetes/cmd/kube-apiserver/app"
	controllermanager "k8s.io/kubernetes/cmd/kube-controller-manager/app"
	proxy "k8s.io/kubernetes/cmd/kube-proxy/app"
	scheduler "k8s.io/kubernetes/cmd/kube-scheduler/app"
	kubelet "k8s.io/kubernetes/cmd/kubelet/app"
)

// releaseVariable is the environment variable with the version that the components report, such as "v1.37.2+k3s1".
const releaseVariable = "LAB_KUBERNETES_RELEASE"

// The official build sets these variables with linker flags. setVersion sets them at run time, so one binary can report any version.
//
//go:linkname gitVersion k8s.io/component-base/version.gitVersion
var gitVersion string

//go:linkname gitMajor k8s.io/component-base/version.gitMajor
var gitMajor string

//go:linkname gitMinor k8s.io/component-base/version.gitMinor
var gitMinor string

func main() {
	component := filepath.Base(os.Args[0])
	if err := setVersion(cmp.Or(os.Getenv(releaseVariable), "v"+version.DefaultKubeBinaryVersion+".0")); err != nil {
		fmt.Fprintf(os.Stderr, "%s: %s: %v\n", component, releaseVariable, err)
		os.Exit(2)
	}
	command := newCommand(component)
	if command == nil {
		fmt.Fprintf(os.Stderr, "%s is not a Kubernetes component\n", component)
		os.Exit(2)
	}
	os.Exit(cli.Run(command))
}

// setVersion sets the version that the component reports.
func setVersion(release string) error {
	parts := strings.SplitN(strings.TrimPrefix(release, "v"), ".", 3)
	if len(parts) != 3 {
		return fmt.Errorf("%q is not a version such as v1.37.2+k3s1", release)
	}
	gitVersion, gitMajor, gitMinor = release, parts[0], parts[1]
	return version.SetDynamicVersion(release)
}

// newCommand returns the command of a component, or nil if the component is unknown.
func newCommand(component string) *cobra.Command {
	switch component {
	case "kube-apiserver":
		return apiserver.NewAPIServerCommand()
	case "kube-controller-manager":
		return controllermanager.NewControllerManagerCommand()
	case "kube-scheduler":
		return scheduler.NewSchedulerCommand()
	case "kubelet":
		return kubelet.NewKubeletCommand(context.Background())
	case "kube-proxy":
		return proxy.NewProxyCommand()
	case "kubectl":
		return cmd.NewDefaultKubectlCommand()
	default:
		return nil
	}
}
