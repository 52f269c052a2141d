// Fetches https://api.example/ through the proxy at $PORT, trusting $CA.
import java.io.FileInputStream;
import java.net.*;
import java.net.http.*;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import javax.net.ssl.*;

class Client {
    public static void main(String[] args) throws Exception {
        var store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        var file = new FileInputStream(System.getenv("CA"));
        store.setCertificateEntry("lease", CertificateFactory.getInstance("X.509").generateCertificate(file));
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
        var proxy = new InetSocketAddress("127.0.0.1", Integer.parseInt(System.getenv("PORT")));
        var client = HttpClient.newBuilder().sslContext(tls).proxy(ProxySelector.of(proxy)).build();
        var request = HttpRequest.newBuilder(URI.create("https://api.example/")).build();
        System.out.println(client.send(request, HttpResponse.BodyHandlers.ofString()).body());
    }
}
