pull busybox nginx
